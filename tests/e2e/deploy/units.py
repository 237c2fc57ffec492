"""Installs the unit, a drop-in and HAProxy's file as the manual says, on hosts with a real systemd.

Invariant: the commands and files are read from the pages, and run unchanged at their real paths. It needs root, or sudo without a
password.
"""

import os
import shutil
import sys
import unittest

from afresh import RELEASED_RUN
from hosts import ROOT, main, wait_until
from manual import blocks
from systemd_host import SystemdHost

CERTIFICATES = "docs/operating/certificates.md"
ADMIN = {"QUORATE_CONNECT": "10.0.0.1:7100", "QUORATE_CERTS": "ops"}


def install(host: SystemdHost) -> None:
    shutil.copy(os.environ["QUORATE"], host.file("quorate"))
    shutil.copy(ROOT / "node/deploy/quorate.service", host.file("."))
    host.run(blocks("docs/start/installing.md", "The archive", "sh")[0] + "rm quorate")


def set_up(host: SystemdHost, authority: SystemdHost) -> None:
    """Gives a host its certificate and its settings. The page has those of n1, and says to use each host's own name and address."""

    def own(text: str) -> str:
        return text.replace("n1", host.name).replace("10.0.0.1", host.address)

    request, sign, keep = map(own, blocks(CERTIFICATES, "Issue a node certificate", "sh"))
    host.run(request)
    shutil.copy(host.file(own("/etc/quorate/n1/tls.csr")), authority.file(own("n1.csr")))
    authority.run(sign)
    for name in ["tls.crt", "ca.crt"]:
        shutil.copy(authority.file(own(f"pki/n1/{name}")), host.file(name))
    host.run(keep)
    host.file("/etc/quorate/node.toml").write_text(own(blocks(CERTIFICATES, "Start the nodes", "toml")[0]))


def start_script(role: str) -> str:
    lines = blocks(CERTIFICATES, "Start the nodes", "sh")[0].splitlines()
    return "\n".join(line for line in lines if "# on " not in line or line.endswith(f"# on {role}"))


class Units(unittest.TestCase):
    def test_the_unit_the_drop_in_and_the_proxy(self) -> None:
        n1, n2, n4 = (SystemdHost(self, name) for name in ["n1", "n2", "n4"])
        install(n1)
        install(n2)
        n1.run(blocks(CERTIFICATES, "Create the CA", "sh")[0] + blocks(CERTIFICATES, "Issue a client certificate", "sh")[0])
        set_up(n1, n1)
        self.assertIn(blocks("docs/operating/gateway.md", "TLS", "toml")[0], n1.file("/etc/quorate/node.toml").read_text())
        n1.run(start_script("n1"))

        # The sandbox keeps the second node from its data, until it gets the drop-in that the page and the journal both give.
        set_up(n2, n1)
        n2.run("install -d -o quorate /srv/quorate; sed -i '/^data/s|/var/lib/|/srv/|' /etc/quorate/node.toml")
        n2.refuses(start_script("the others"), "quorate.service failed")
        drop_in = blocks("docs/operating/deploy.md", "The unit's sandbox", "ini")[0]
        wait_until("the advice", lambda: drop_in in n2.run("journalctl --unit quorate --output cat"))
        n2.run("mkdir /etc/systemd/system/quorate.service.d")
        n2.file("/etc/systemd/system/quorate.service.d/override.conf").write_text(drop_in)
        n2.run("systemctl daemon-reload; systemctl reset-failed; systemctl restart quorate; test -s /srv/quorate/identity.json")
        n1.run("quorate status --wait healthy --members 2 --timeout 180s; quorate db create metrics", **ADMIN)
        token = n1.run("quorate token create sender --database metrics --role write", **ADMIN).strip()

        # HAProxy gets the shipped file behind Debian's own, whose defaults and chroot then apply.
        shutil.copy(n1.file("pki/ca.crt"), n4.file("/etc/quorate-ca.crt"))
        shutil.copy(ROOT / "node/deploy/haproxy.cfg", n4.file("."))
        installation, *steps, probe = blocks("docs/operating/failover.md", "HAProxy", "sh")[0].splitlines()
        self.assertTrue(installation.startswith("apt install haproxy "), installation)
        # The package leaves this directory to a unit that these hosts lack.
        n4.run("\n".join(["systemd-tmpfiles --create haproxy.conf", *steps, "true"]))
        wait_until("the proxy", lambda: n4.succeeds(probe))
        write = f"curl --fail -H 'Authorization: Token {token}' 127.0.0.1:8086/write?db=metrics -d 'm v=1 1'"
        wait_until("a write through the proxy", lambda: n4.succeeds(write))
        self.assertEqual(n1.run("quorate export metrics", **ADMIN), "m v=1 1\n")

        n2.run("systemctl reload quorate; systemctl stop quorate")
        self.assertEqual(n2.run("systemctl show quorate --property Result --value"), "success\n")

    def test_a_unit_of_a_copy_never_starts_the_original(self) -> None:
        host = SystemdHost(self, "n1")
        install(host)
        host.run("systemd-run --unit first --remain-after-exit --service-type oneshot quorate init --advertise 127.0.0.1 --dir /root/db")
        host.run("systemctl stop first")
        host.file("db/run").write_text(RELEASED_RUN.format("/root/db"))
        host.run("cp -a db before; cp -a db 'a copy'")
        host.run("systemd-run --unit copy '/root/a copy/run'")
        wait_until("the refusal", lambda: "give its new path in both flags" in host.run("journalctl --unit copy"))
        host.run("systemd-run /usr/local/bin/quorate node --certs '/root/a copy/certs' --config '/root/a copy/node.toml'")
        wait_until("the copy", lambda: host.succeeds("quorate db create d", QUORATE_DIR="a copy"))
        host.run("diff -r before db")


if __name__ == "__main__":
    if os.geteuid():
        os.execvp("sudo", ["sudo", "--non-interactive", "--preserve-env=QUORATE", sys.executable, "-B", *sys.argv])
    main()

"""Follows docs/operating/deploy.md on three hosts, and then goes wrong in the ways that operators do.

Invariant: the commands are read from the page. QUORATE_DIR is set, so they work without systemd and without the package.
"""

import json
import re
import shutil
import time
import unittest

from hosts import ROOT, Host, main, wait_until

PAGE = (ROOT / "docs/operating/deploy.md").read_text()
# Like ufw, this lets only answers in.
FIREWALL = "table inet f { chain i { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept; }; }"


def follow(section: str, hosts: dict[str, Host], **variables: str) -> str:
    """Runs each command of a section on the host that its comment names, and returns their output."""
    text = PAGE.split(f"## {section}\n")[1].split("\n## ")[0]
    lines = [line for block in re.findall(r"```sh\n(.*?)```", text, re.S) for line in block.replace("\\\n", "").splitlines()]
    output = ""
    for line in lines:
        command, name = line.rsplit("# on ", 1)
        host = hosts[name]
        for invitation in hosts["n1"].home.glob("*.invite") if name != "n1" else []:
            shutil.copy(invitation, host.home)
        output += host.run(command.rstrip(" &").replace("/etc/quorate", str(host.dir)), **variables)
    assert lines, section
    return output


def members(host: Host) -> dict[str, int]:
    """The id of each member."""
    return {node["name"]: node["id"] for node in json.loads(host.run("quorate status --json"))["nodes"]}


class Guide(unittest.TestCase):
    def test_three_hosts(self) -> None:
        hosts = {name: Host(self, name) for name in ["n1", "n2", "n3", "n4"]}
        n1, n2, n3, spare = hosts.values()
        said = follow("2. Bootstrap the cluster", hosts)
        self.assertIn("https://10.0.0.1:8086/", said)
        self.assertIn(f"{n1.dir}/pki/ca.key", said)
        token = re.findall(r"token +(\S+)", said)[0]
        self.assertIn("n3 is a healthy member, one of 3", follow("3. Add the other hosts", hosts))
        self.assertEqual((n1.home / "n2.invite").stat().st_mode & 0o077, 0)
        self.assertIn("21.5", follow("4. Write and read", hosts, TOKEN=token))
        curl = f"curl -fsS --cacert {n2.dir}/certs/ca.crt"
        for value, host in enumerate([n1, n2, n3]):
            url, header = f"https://{host.address}:8086", f"-H 'Authorization: Token {token}'"
            spare.refuses(f"{curl} {url}/write?db=metrics -d 'm v=1'", "401")
            spare.run(f"{curl} {header} {url}/write?db=metrics -d 'm v={value} {value}'")
            self.assertIn(f",{value + 1}]]", spare.run(f"{curl} {header} {url}/query?db=metrics -d 'q=SELECT count(v) FROM m'"))
        expiry = json.loads(n3.run("quorate status --json"))["nodes"][2]["certificate_expires_s"]
        self.assertGreater(expiry - time.time(), 3_640 * 86_400)

        # Repeating a command changes nothing, and no host changes its role.
        ids = members(n1)
        self.assertIn("set up before", n1.run("quorate init --advertise 10.0.0.1"))
        n2.run("quorate join - < n2.invite")
        n2.refuses("quorate init --advertise 10.0.0.2", "is node n2 of a cluster")
        n3.refuses("quorate join n2.invite", "has the address 10.0.0.3:7100")
        n2.refuses("quorate join $(cat n2.invite)", "is a secret")
        n2.refuses("quorate invite n5 --advertise 10.0.0.5", "--ca")
        self.assertEqual(members(n1), ids)

        # A revocation reaches a node that is down, and commands work without the first node.
        follow("Applications and operators", hosts)
        app = {"QUORATE_INVITE": (n1.home / "app.invite").read_text(), "QUORATE_DIR": ""}
        spare.run("echo 'm v=9 9' | quorate write metrics", **app)
        spare.refuses("quorate certs revoke --name n1", "lacks the role admin", **app)
        n2.refuses("quorate certs revoke --name n2", "lock itself out")
        n1.kill()
        n1.run("quorate status")
        n2.run("quorate certs revoke --name app")
        n1.start([f"{n1.dir}/run"])
        n3.run("quorate status --wait healthy")
        for host in [n1, n2, n3]:
            wait_until("the revocation", lambda: "revoked" in spare.attempt(f"quorate db ls --connect {host.address}:7100", **app).stderr)

        # The invitation of a member is refused on another host, also while the member is down.
        n3.kill()
        shutil.copy(n1.home / "n3.invite", spare.home)
        spare.refuses("quorate join n3.invite", "not an address of this host")
        spare.refuses("quorate join n3.invite --listen 0.0.0.0:7100", "--replace")
        (spare.home / "n3.invite").write_text(n1.run("quorate invite n3 --advertise 10.0.0.4"))
        spare.run("quorate join n3.invite --replace; quorate status --wait healthy --members 3")
        self.assertGreater(members(n1)["n3"], ids["n3"])
        self.assertEqual(len(spare.run("quorate export metrics --node n3").splitlines()), 5)

        # The first host is lost with the CA's key, and its certificates are revoked.
        n1.kill()
        follow("If the first host is lost", hosts)
        shutil.copy(n2.dir / "pki/ca.crt", spare.dir / "certs")
        spare.run("kill -HUP $(cat quorate/node.pid)")
        n2.run("kill -HUP $(cat quorate/node.pid)")
        n1.refuses("quorate db ls --connect 10.0.0.2:7100 --certs quorate/admin", "revoked")
        (n3.home / "n5.invite").write_text(n2.run("quorate invite n5 --advertise 10.0.0.3"))
        n3.run("quorate join n5.invite --dir again")
        self.assertEqual(sorted(members(n2)), ["n2", "n3", "n5"])

    def test_a_host_that_is_not_reached(self) -> None:
        n1, n2, n3 = Host(self, "n1"), Host(self, "n2"), Host(self, "n3")
        token = json.loads(n1.run("quorate init --advertise 10.0.0.1 --json"))["token"]
        n1.run("quorate db create metrics")

        def write(field: str, at: str = "10.0.0.1") -> bool:
            curl = f"curl -fsS --cacert {n1.dir}/certs/ca.crt -H 'Authorization: Token {token}'"
            return n1.succeeds(f"{curl} https://{at}:8086/write?db=metrics -d 'm {field}=1'")

        def invite(host: Host, address: str) -> None:
            (host.home / "invite").write_text(n1.run(f"quorate invite {host.name} --advertise {address}"))

        # Neither a wrong address nor a firewall lets a host join, and the first host works on.
        invite(n2, "10.0.0.77")
        n2.refuses("quorate join invite --listen 0.0.0.0:7100", "n1 cannot reach n2 at 10.0.0.77:7100")
        invite(n2, n2.address)
        n2.run(f"nft '{FIREWALL}'")
        n2.refuses("quorate join invite", "UDP port 7100")
        self.assertEqual(members(n1), {"n1": 1})
        self.assertTrue(write("alone"))
        n2.run("nft flush ruleset")
        self.assertIn("less available than one", n2.run("quorate join invite"))
        invite(n3, n3.address)
        n3.run("quorate join invite")

        # A host gets a new address while it runs, and the operator follows docs/operating/network.md.
        n3.run("ip addr del 10.0.0.3/24 dev eth0; ip addr add 10.0.0.99/24 dev eth0")
        wait_until("the direction", lambda: "the gateway of n2 cannot reach n3" in " ".join(n1.run("quorate status").split()))
        wait_until("a write", lambda: write("moved"))
        n1.refuses("quorate status --wait healthy --timeout 8s", "UDP port 7100")
        n3.kill()
        n3.run("sed -i s/10.0.0.3:/10.0.0.99:/ quorate/node.toml")
        n3.start([f"{n3.dir}/run"])
        invite(n3, "10.0.0.99")
        n3.run("quorate join invite")
        n1.run("quorate status --wait healthy")
        wait_until("the new certificate", lambda: write("there", "10.0.0.99"))

        # A member whose certificate is revoked says so.
        n1.run("quorate certs revoke --name n3")
        wait_until("the notice", lambda: "refuse the certificate of this node" in " ".join(n1.run("quorate status").split()))

    def test_killed_commands_continue(self) -> None:
        n1, n2 = Host(self, "n1"), Host(self, "n2")
        for host, command in [(n1, "init --advertise n1"), (n2, "join n2.invite")]:
            for file in ["host.json", "node.toml", "certs/tls.key", "node.pid", "data/identity.json", "cluster.json"]:
                process = host.start(["quorate", *command.split()])
                while not (host.dir / file).exists():
                    self.assertIsNone(process.poll(), host.log())
                process.kill()
                process.wait()
                host.kill()
            host.run(f"quorate {command}")
            if host is n1:
                (n2.home / "n2.invite").write_text(n1.run("quorate invite n2 --advertise n2"))
        self.assertEqual(members(n2), {"n1": 1, "n2": 2})

        n2.kill()
        n2.refuses("rm -r quorate/data quorate/cluster.json; quorate init --advertise n2", "whose data is gone")

        # Data without the record of its set-up may be that of any cluster.
        n1.kill()
        for name in ["host.json", "node.toml", "cluster.json", "run"]:
            (n1.dir / name).unlink()
        n1.refuses("rm -r quorate/certs quorate/admin quorate/pki; quorate init --advertise n1", "nothing was changed")
        self.assertFalse((n1.dir / "pki").exists())


if __name__ == "__main__":
    main()

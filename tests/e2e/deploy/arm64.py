"""Runs the command for arm64 under QEMU, with the pages of 16 KiB and the 39-bit addresses of a Raspberry Pi.

Invariant: QUORATE is the command for x86-64, QUORATE_ARM64 the one for arm64, and the kernel starts QEMU for the latter.
"""

import os
import subprocess
import unittest

from hosts import ROOT, Host, main, wait_until

# With QEMU's own option for the page size, a file that grows does not appear in its map. LMDB asks `sysconf` for the size.
LARGE_PAGES = """
#include <unistd.h>
long __sysconf(int name);
long sysconf(int name) { return name == _SC_PAGESIZE ? 16384 : __sysconf(name); }
"""


def dense_passes(host: Host) -> str:
    """The line of the metric that counts them."""
    return host.run("curl -s 127.0.0.1:7180/metrics | grep ^quorate_shard_dense_passes_total || true")


def page_sizes(host: Host) -> set[int]:
    """The page sizes in the headers of a host's LMDB files."""
    return {int.from_bytes(path.read_bytes()[40:44], "little") for path in host.dir.glob("**/data.mdb")}


class Arm64(unittest.TestCase):
    def pi(self, name: str) -> Host:
        host = Host(self, name, os.environ["QUORATE_ARM64"])
        library = host.home / "large_pages.so"
        subprocess.run(["aarch64-linux-gnu-gcc", "-shared", "-fPIC", "-o", library, "-xc", "-"], input=LARGE_PAGES, text=True, check=True)
        host.env |= {"QEMU_LD_PREFIX": "/usr/aarch64-linux-gnu", "QEMU_RESERVED_VA": "512G", "QEMU_SET_ENV": f"LD_PRELOAD={library}"}
        return host

    def test_released_data_opens(self) -> None:
        host = self.pi("n1")
        host.env |= {"QUORATE_CONNECT": "127.0.0.1:7601", "QUORATE_CERTS": "pki/me"}
        archives = sorted((ROOT / "tests/released").glob("*.tar.zst"))
        self.assertTrue(archives)
        for archive in archives:
            subprocess.run(["tar", "--zstd", "-xf", archive], cwd=host.home, check=True)
            for n in "123":
                flags = f"--data n{n} --listen 127.0.0.1:760{n} --certs pki/n{n}"
                host.start(["quorate", "node", *flags.split()], QUORATE__HANDOFF__MAX_AGE="30years")
            host.run("quorate status --wait drained --timeout 3m")
            host.run("for db in metrics events; do for n in n1 n2 n3; do quorate export $db --node $n | cmp - $db.lp; done; done")
            host.kill()
            host.run("rm -r n1 n2 n3 pki")

    def test_shard_files_and_backups_travel_between_page_sizes(self) -> None:
        pi, server = self.pi("n1"), Host(self, "n2")
        for host in [pi, server]:
            host.env |= {"QUORATE__SHARD__DENSE_IDLE": "100ms", "QUORATE__HTTP": "127.0.0.1:7180"}
        lines = "".join(f"m,host=h{at % 50} v={at}i,s=\"{'x' * (at % 40)}\" {10**18 + at}\n" for at in range(20_000))
        pi.run("quorate init --advertise n1")
        (server.home / "n2.invite").write_text(pi.run("quorate invite n2 --advertise n2"))
        for host, other, database in [(pi, server, "a"), (server, pi, "b")]:
            (host.home / "points.lp").write_text(lines)
            passes = dense_passes(host)
            host.run(f"quorate db create {database} --replication 1; quorate write {database} points.lp")
            if host is pi:
                server.run("quorate join n2.invite")
            # Only a shard that has had its dense pass travels as a file.
            wait_until("the dense pass", lambda: dense_passes(host) != passes)
            host.run(f"quorate rp alter {database} autogen --replication 2 --existing; quorate status --wait replicated --timeout 3m")
            host.run(f"quorate backup /run/backup-{database} --database {database}")
            other.run(f"quorate restore /run/backup-{database} --database {database} --as copy-{database}")
            other.run("quorate status --wait replicated --timeout 3m")
            for name in [database, f"copy-{database}"]:
                for node in ["n1", "n2"]:
                    self.assertEqual(sorted(server.run(f"quorate export {name} --node {node}").splitlines()), sorted(server.run("quorate export a").splitlines()))
        for host, size in [(pi, 16384), (server, 4096)]:
            self.assertIn(size, page_sizes(host))
        self.assertEqual(len(pi.run("quorate export a").splitlines()), 20_000)


if __name__ == "__main__":
    main()

"""Starts `quorate container` with what an engine may hand it: a vanished invitation, a volume on NFS, a secret with a line break.

Invariant: a node that has data starts, and a new one refuses what would harm it.
"""

import subprocess
import unittest

from hosts import Host, main, wait_until

OPEN = {"INFLUXDB_HTTP_AUTH_ENABLED": "false", "QUORATE__FOUND_AFTER_S": "0"}


def serve(host: Host, script: str, **variables: str) -> subprocess.Popen[bytes]:
    """Starts a container by a script, in a mount namespace of its own, and waits until it takes writes."""
    process = host.start(["sh", "-ec", script], **variables)

    def is_healthy() -> bool:
        assert process.poll() is None, host.log()
        return host.succeeds("curl -f 127.0.0.1:8086/health")

    wait_until(f"the health of {host.name}", is_healthy)
    return process


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stops a container, which must end cleanly."""
    process.terminate()
    assert process.wait(90) == 0


class Starts(unittest.TestCase):
    def test_only_a_new_node_needs_its_invitation(self) -> None:
        n1, n2 = Host(self, "n1"), Host(self, "n2")
        serve(n1, "exec quorate container --advertise n1", **OPEN)
        n2.refuses("touch invite; quorate container --join invite", "is not an invitation", **OPEN)
        # A missing file is waited for, and so is the node by a command beside it.
        process = n2.start(["quorate", "container", "--join", "./late"], **OPEN)
        wait_until("the wait", lambda: "./late does not exist" in n2.log())
        n2.refuses("quorate status", "has no node yet")
        n1.run(f"quorate invite n2 --advertise n2 > {n2.home}/invite; cp {n2.home}/invite copy; mv copy {n2.home}/late")
        n2.run("quorate status --wait healthy --members 2")
        stop(process)
        for change in ["", "truncate -s 99 invite", ": > invite", "rm invite", "mkdir invite"]:
            n2.run(change)
            process = serve(n2, "exec quorate container --join invite", **OPEN)
            n2.run("quorate status --wait healthy --members 2")
            stop(process)
        self.assertEqual(n2.log().count("starts without an invitation"), 4)

    def test_only_a_node_with_data_starts_on_nfs(self) -> None:
        host = Host(self, "n1")
        (host.home / "mounts").write_text(f"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n23 22 0:40 / {host.home} rw - nfs4 nas:/db rw\n")
        on_nfs = "mount --bind mounts /proc/$$/mountinfo; exec quorate container"
        host.refuses(on_nfs, "network file system (nfs4), which can corrupt a database\n  help: mount a volume", **OPEN)
        self.assertFalse(host.dir.exists())
        for script in ["exec quorate container", on_nfs]:
            process = serve(host, script, **OPEN)
            self.assertEqual("network file system" in host.run("quorate status"), script == on_nfs)
            self.assertEqual('"network_disk"' in host.run("curl -f 127.0.0.1:7180/health"), script == on_nfs)
            stop(process)

    def test_a_line_break_is_no_part_of_a_password(self) -> None:
        host = Host(self, "n1")
        variables = {"INFLUXDB_ADMIN_USER": "boss\n", "INFLUXDB_ADMIN_PASSWORD": "meadow \r\n"}
        for starts in [1, 2]:
            process = serve(host, "exec quorate container", **variables)
            host.run("curl -f -u 'boss:meadow ' n1:8086/query -d 'q=SHOW DATABASES'")
            # The admin of an earlier version learns the way out at every start.
            self.assertEqual(host.log().count("if boss cannot log in, run SET PASSWORD"), starts)
            stop(process)


if __name__ == "__main__":
    main()

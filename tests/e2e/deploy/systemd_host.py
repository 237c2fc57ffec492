"""A host that runs a real systemd, on a private copy of this machine's files.

Invariant: nothing that it does reaches the machine. Its root is an overlay in memory, it has no devices, it cannot write the kernel's
settings, and its systemd knows only the units below and those that a test installs. It needs root.
"""

import subprocess
import unittest
from pathlib import Path

from hosts import Host, wait_until

UNITS = ["systemd-journald.service", "systemd-journald.socket", "systemd-journald-dev-log.socket", "haproxy.service"]
# It runs as the first process of new namespaces, in the host's home.
BOOT = f"""
mkdir upper work root
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
cd root
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do cp -a /dev/$device dev; done
ln -s pts/ptmx dev/ptmx
for empty in run tmp root etc/systemd/system lib/systemd/system lib/systemd/system-generators; do
  mkdir -p $empty
  mount -t tmpfs -o mode=755 tmpfs $empty
done
chmod 1777 tmp
rm -rf etc/quorate* var/lib/quorate* srv/quorate usr/bin/quorate
sed -i /^quorate:/d etc/passwd etc/shadow etc/group etc/gshadow
for unit in {" ".join(UNITS)}; do cp /lib/systemd/system/$unit lib/systemd/system; done
printf '[Unit]\\nDefaultDependencies=no\\n' | tee lib/systemd/system/basic.target > lib/systemd/system/sysinit.target
printf '[Unit]\\nWants=systemd-journald.service systemd-journald-dev-log.socket\\n' > lib/systemd/system/multi-user.target
pivot_root . mnt
umount --lazy /mnt
exec env -i container=test setpriv --bounding-set -sys_boot,-sys_module,-sys_time /lib/systemd/systemd --unit multi-user.target
"""


def own_cgroup() -> Path:
    mounted = subprocess.check_output(["findmnt", "--first-only", "--noheadings", "--output", "TARGET", "--types", "cgroup2"], text=True)
    return Path(mounted.strip() + Path("/proc/self/cgroup").read_text().split("0::")[1].strip())


class SystemdHost(Host):
    """Scripts run as its root user, in /root."""

    def __init__(self, test: unittest.TestCase, name: str) -> None:
        super().__init__(test, name)
        self.pid = ""
        self.cgroup = own_cgroup() / f"quorate-test-{self.home.name}"
        self.cgroup.mkdir()
        words = [
            "ip",
            "netns",
            "exec",
            name,
            "unshare",
            "--pid",
            "--kill-child",
            "--mount",
            "--cgroup",
            "--uts",
            "--ipc",
            "sh",
            "-ec",
            BOOT,
        ]
        enter = ["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', self.cgroup]
        self.boot = subprocess.Popen([*enter, *words], cwd=self.home, stdin=subprocess.DEVNULL)
        test.addCleanup(self.switch_off)
        wait_until("systemd", self.has_booted)

    def has_booted(self) -> bool:
        assert self.boot.poll() is None, f"{self.name} has not booted"
        self.pid = subprocess.run(["pgrep", "--parent", str(self.boot.pid), "^systemd$"], capture_output=True, text=True).stdout.strip()
        return bool(self.pid) and self.succeeds("systemctl is-active multi-user.target")

    def switch_off(self) -> None:
        self.kill()
        self.boot.wait()
        wait_until("the end of all processes", lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text())
        for events in sorted(self.cgroup.rglob("cgroup.events"), key=lambda it: -len(it.parts)):
            events.parent.rmdir()

    def attempt(self, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
        words = ["nsenter", "--target", self.pid, "--all", "sh", "-ec", f"cd; {script}"]
        env = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"} | variables
        return subprocess.run(words, env=env, input="", capture_output=True, text=True, timeout=200)

    def evidence(self) -> str:
        return f"\n-- {self.name}: the journal\n{self.attempt('journalctl --lines 20').stdout}"

    def file(self, path: str) -> Path:
        """Where the test finds a file of this host."""
        return Path(f"/proc/{self.pid}/root{Path('/root', path)}")

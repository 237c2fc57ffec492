"""Sets hosts up by mistake, follows the refusals, and starts them afresh.

Invariant: a refused command leaves every file as it was.
"""

import re
import shlex
import shutil
import signal
import unittest
from contextlib import suppress
from pathlib import Path

from hosts import Host, end, main, wait_until

# The script that 0.1.6 has written for a directory.
RELEASED_RUN = "#!/bin/sh\nexec quorate node --config {0}/node.toml --certs {0}/certs --bootstrap\n"


def files(directory: Path) -> list[str]:
    """The files under a directory."""
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if not path.is_dir())


def stop(host: Host) -> None:
    """Stops the node, if it still runs, and waits for its end."""
    with suppress(FileNotFoundError):
        end([int((host.dir / "node.pid").read_text())], signal.SIGTERM)
    assert not (host.dir / "node.pid").exists()


class Afresh(unittest.TestCase):
    def test_a_mistaken_init_and_a_node_that_has_left(self) -> None:
        n1, n2, n3 = (Host(self, name) for name in ["n1", "n2", "n3"])
        self.assertIn("nothing to delete", n2.run("quorate reset"))
        n1.run("quorate init --advertise n1")
        for host, name in [(n2, "n1"), (n3, "n3")]:
            host.run(f"quorate init --advertise {host.name} --name {name}; quorate db create empty")
            # A terminal mixes the note into the output.
            (host.home / "invite").write_text(n1.run(f"quorate invite {host.name} --advertise {host.name} 2>&1"))
            host.refuses("quorate join invite", f"'quorate reset --dir {host.dir}'")
            host.refuses("quorate init --advertise n4 --name other", "quorate reset")
            host.refuses("quorate reset --yes --accept-loss", "the node is running")
            stop(host)
        strangers = ["certs/notes", "data/notes", "notes", "pki/copy/ca.key"]
        for name in strangers:
            (n2.dir / name).parent.mkdir(exist_ok=True)
            (n2.dir / name).write_text("mine")
        before, asked = files(n2.dir), n2.attempt("quorate reset")
        self.assertIn(f"\n  {n2.dir}/data/journal\n", asked.stdout.split("These stay")[0])
        self.assertRegex(asked.stderr, "(?s)the CA's key.*confirm with --yes")
        self.assertEqual(files(n2.dir), before)
        n2.run("quorate reset --yes")
        self.assertEqual(files(n2.dir), strangers)
        n3.run("quorate reset --yes; test ! -e quorate; quorate join invite")
        n2.run("quorate join invite")

        n1.run("quorate status --wait healthy --members 3; quorate db create d; echo 'm v=1 1' | quorate write d --consistency all")
        n3.kill()
        n3.refuses("quorate reset --yes", "holds points, and its node has not left")
        self.assertRegex(n3.attempt("quorate init --advertise n3").stderr, r"(?s)^(?!.*reset).*has points that may exist nowhere else")
        n1.run("echo 'm v=2 2' | quorate write d")
        wait_until("a hint", lambda: "n3" in n1.attempt("quorate hints ls").stdout)
        for host in [n1, n2]:
            stop(host)
        self.assertIn("hints for other nodes", "".join(host.attempt("quorate reset --yes").stderr for host in [n1, n2]))
        for host in [n1, n2, n3]:
            host.start(["quorate/run"])
        n1.run("quorate status --wait healthy --members 3; quorate status --wait drained; quorate node-ctl leave n3 --yes")
        wait_until("the departure", lambda: '"left": true' in (n3.dir / "data/identity.json").read_text())
        stop(n3)
        (n3.home / "invite").write_text(n1.run("quorate invite n4 --advertise n3"))
        n3.refuses("quorate join invite", "has left its cluster")
        n3.run("quorate reset --yes; quorate join invite")
        stop(n2)
        self.assertIn("node-ctl remove", n2.run("quorate reset --yes --accept-loss 2>&1"))
        self.assertEqual(files(n2.dir), strangers)

    def test_only_the_files_of_a_node_are_deleted(self) -> None:
        host = Host(self, "n1")
        host.run("mkdir -p other/certs; touch other/certs/tls.key other/node.toml; quorate reset --yes --dir other")
        self.assertEqual(len(files(host.home / "other")), 2)
        host.env["QUORATE__DATA"] = str(disk := host.home / "disk")
        host.env["QUORATE__SHARD__FOLD_AGE_MS"] = "100"
        host.run("quorate init --advertise n1; quorate db create d; echo 'm v=1' | quorate write d")
        wait_until("a shard's files", lambda: list(disk.glob("stored/*.stored")))
        stop(host)
        shutil.move(host.dir / "pki", host.home / "safe")
        host.run("ln -s ../safe quorate/pki; mkdir disk/shards/notes; touch disk/shards/notes/a disk/meta/meta.db")
        shard = min(path for path in (disk / "shards").iterdir() if path.name.isdigit())
        (shard / "NOTE.txt").touch()
        host.run("mv disk real; ln -s real disk; mv disk/journal journal; ln -s ../journal disk/journal")
        host.refuses("quorate reset --yes", f"{disk} holds points")
        staying = host.run("quorate reset --yes --accept-loss; test -e quorate/pki/ca.key").split("These stay:")[1].split()
        self.assertLessEqual({str(disk), f"{disk}/journal", f"{shard}/NOTE.txt"}, set(staying))
        self.assertEqual(files(host.home / "real"), ["meta/meta.db", f"shards/{shard.name}/NOTE.txt", "shards/notes/a"])
        self.assertEqual(files(host.home / "journal"), [])

    def test_what_cannot_be_seen_or_deleted_is_refused(self) -> None:
        host = Host(self, "n1")
        host.run("quorate init --advertise n1; quorate invite --client app")
        config = host.dir / "node.toml"
        settings = config.read_text()
        # Each command has a mount namespace of its own, and this one does not find the lock of the data.
        config.write_text(settings.replace(f"{host.dir}/data", f"{host.home}/disk/data"))
        host.refuses("quorate reset --yes --accept-loss", "the node is running")
        config.write_text(settings)
        stop(host)
        before = files(host.dir)
        for wrong in ["memory = 1GiB\n", 'dtaa = "/mnt"\n']:
            config.write_text(wrong + settings)
            host.refuses("quorate reset --yes --accept-loss", "node.toml line 1")
        config.write_text(settings)
        host.run("mv quorate/data away")
        for missing in ["ln -s nowhere quorate/data", "rm quorate/data; mkdir quorate/data", "mv quorate/cluster.json ."]:
            host.refuses(f"{missing}; quorate reset --yes", "data is missing")
        host.run("mv cluster.json quorate; rmdir quorate/data; mv away quorate/data")
        host.refuses("mount --bind -o ro quorate/pki/app quorate/pki/app; quorate reset --yes", "pki/app")
        self.assertEqual(files(host.dir), before)

        # A reset that was interrupted before any of its entries goes on.
        listed = host.attempt("quorate reset").stdout.split()[2:]
        host.run("cp -a quorate whole")
        for done in range(len(listed)):
            host.run(f"cp -a whole/. quorate; rm -rf {' '.join(listed[:done])}; quorate reset --yes; test ! -e quorate")

    def test_one_of_two_nodes(self) -> None:
        n1, n2 = Host(self, "n1"), Host(self, "n2")
        n1.run("quorate init --advertise n1")

        def join(name: str, flags: str = "") -> None:
            (n2.home / "invite").write_text(n1.run(f"quorate invite {name} --advertise n2"))
            n2.run(f"quorate join invite {flags}; quorate status --wait healthy --members 2")

        join("a")
        n2.run("quorate node-ctl leave a")
        wait_until("the departure", lambda: '"left": true' in (n2.dir / "data/identity.json").read_text())
        stop(n2)
        n2.run("quorate reset --yes")
        join("b")
        for remedy in [lambda: join("b", "--replace"), lambda: n1.run("quorate node-ctl remove b --yes")]:
            stop(n2)
            n2.refuses("quorate reset --yes", "'quorate node-ctl leave b' first")
            self.assertIn("node-ctl recover", n2.run("quorate reset --yes --accept-loss 2>&1"))
            wait_until("the recovery", lambda: n1.succeeds("quorate node-ctl recover --yes"))
            remedy()
        n1.run("quorate db create d; quorate status --wait healthy --members 1")

    def test_a_copy_of_a_directory_leaves_the_original_alone(self) -> None:
        host = Host(self, "n1")
        host.run("quorate init --advertise 127.0.0.1; quorate db create d; echo 'm v=1 1' | quorate write d")
        stop(host)
        host.run("cp -a quorate present")
        (host.dir / "run").write_text(RELEASED_RUN.format(host.dir))
        host.run("for copy in old repeated deleted before untouched; do cp -a quorate $copy; done")
        host.run("quorate reset --dir deleted --yes --accept-loss; test ! -e deleted")
        for start in ["old/run", "quorate/run"]:
            host.refuses(start, "it is unclear which node is meant")
        for copy, start in {
            "present": ["present/run"],
            "old": ["quorate", "node", "--certs", "old/certs", "--config", "old/node.toml"],
            "repeated": ["quorate", "init", "--advertise", "127.0.0.1", "--dir", "repeated"],
        }.items():
            host.start(start)
            wait_until(f"the copy {copy!r}", lambda it=copy: "v=1" in host.attempt("quorate export d", QUORATE_DIR=it).stdout)
            host.run("quorate ql 'DROP DATABASE d'", QUORATE_DIR=copy)
            host.kill()
            self.assertNotIn(str(host.dir), host.run(f"cat {copy}/run {copy}/node.toml"))
        host.run("diff -r before quorate")

        # The printed command starts the original, and corrects its script. The commands of a copy must not reach it.
        [advice] = re.findall(r"'(quorate node [^']*)'", host.attempt("quorate/run").stderr)
        host.start(shlex.split(advice))
        wait_until("the original", lambda: host.succeeds("quorate export d"))
        self.assertNotEqual((host.dir / "run").read_text(), RELEASED_RUN.format(host.dir))
        host.refuses("before/run", "it is unclear which node is meant")
        for copy in ["before", "present"]:
            for command in ["ql 'DROP DATABASE d'", "init --advertise 127.0.0.1"]:
                host.refuses(f"quorate {command}", f"would reach that of {host.dir},", QUORATE_DIR=copy)
        host.run("mkdir keys; cp -a quorate/host.json quorate/node.toml quorate/certs keys; quorate export d", QUORATE_DIR="keys")
        host.kill()

        host.run("mv quorate moved")
        host.refuses("untouched/run", "give its new path in both flags")
        host.start(["moved/run"])
        wait_until("the moved node", lambda: "v=1" in host.attempt("quorate export d", QUORATE_DIR="moved").stdout)
        self.assertFalse(host.dir.exists())

    def test_names_that_cannot_work_are_refused(self) -> None:
        host = Host(self, "n1")
        host.refuses("quorate init --advertise n1.invalid", "does not resolve")
        host.refuses("quorate init --advertise n1 --cluster prod.", "Go and Java")
        host.run("quorate init --advertise 127.0.0.1; quorate invite n2 --advertise 127.0.0.1:7101")
        host.refuses("quorate invite n3 --advertise n3", "only the loopback address 127.0.0.1:7100")
        self.assertIn("works only on this host", host.run("quorate invite --client app 2>&1"))


if __name__ == "__main__":
    main()

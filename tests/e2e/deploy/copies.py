"""Copies, renames and empties the directories of running nodes, and follows the advice that they print.

Invariant: the original keeps every point, whatever is done to a copy.
"""

import json
import re
import subprocess
import unittest

from hosts import Host, main, wait_until
from manual import blocks, inline
from starts import OPEN, serve, stop

DEPLOY = "docs/operating/deploy.md"
POINT = "m v=1 1\n"
DROP = "quorate db drop d --yes"
OTHER_PORTS = "sed -i -e '/^listen/s/7100/7200/' -e '/^gateway =/s/8086/8186/' copy/node.toml"


def start(host: Host, directory: str, words: str = '"ready":true') -> subprocess.Popen[bytes]:
    """Starts the script of a directory with a new log, and waits until that has these words."""
    (host.home / "log").write_text("")
    process = host.start([f"{directory}/run"])
    wait_until(f"{words!r} from {directory}", lambda: words in host.log())
    return process


def advice(text: str, beginning: str) -> str:
    """The command in quotes that a message suggests."""
    return re.findall(rf"'({beginning}[^']*)'", text)[0]


class Copies(unittest.TestCase):
    def single(self) -> Host:
        """A stopped node with one point."""
        host = Host(self, "n1")
        host.run(f"quorate init --advertise n1; quorate db create d; printf '{POINT}' | quorate write d")
        host.kill()
        return host

    def test_a_copy_on_other_ports_stays_back_until_it_may_take_over(self) -> None:
        host = self.single()
        host.run(f"cp -a quorate copy; {OTHER_PORTS}")
        host.refuses(DROP, "its node has not served here", QUORATE_DIR="copy")
        original = start(host, "quorate")
        start(host, "copy", "quorate take-over")
        host.refuses(DROP, "is a copy of a node that was running elsewhere", QUORATE_DIR="copy")
        self.assertEqual(host.run("quorate export d"), POINT)
        self.assertIn("two processes", host.run("quorate status"))
        stop(original)
        host.refuses("sleep 2; curl -sSk https://127.0.0.1:8186/ping", "connect")
        host.run(advice(host.log(), "quorate take-over"))
        wait_until("the copy", lambda: host.attempt("quorate export d", QUORATE_DIR="copy").stdout == POINT)

        # The original listens on the address that both advertise, so it starts, and the commands of the copy would reach it.
        start(host, "quorate")
        host.refuses(DROP, "has the same identity", QUORATE_DIR="copy")
        self.assertEqual(host.run("quorate export d"), POINT)

    def test_a_node_behind_a_nat_knows_its_own_answer(self) -> None:
        host = self.single()
        host.run("nft 'table ip n { chain o { type nat hook output priority -100; udp dport 7300 redirect to :7100; }; }'")
        host.run("sed -i '/^advertise/s/7100/7300/' quorate/node.toml")
        for _ in range(2):
            node = start(host, "quorate")
            self.assertEqual(host.run("quorate export d"), POINT)
            stop(node)

    def test_the_gateway_of_a_twin_serves_nothing(self) -> None:
        n1, n2, twin = (Host(self, name) for name in ["n1", "n2", "n3"])
        serve(n1, "exec quorate container --advertise n1", **OPEN, INFLUXDB_DB="d")
        n1.run(f"quorate invite n2 --advertise n2 > {n2.home}/invite")
        member = "exec quorate container --join invite"
        process = serve(n2, member, **OPEN)
        stop(process)
        twin.run(f"cp -a {n2.dir} .")
        process = serve(n2, member, **OPEN)
        n1.run("quorate status --wait healthy --members 2")

        # The name of the member leads the twin to itself, as in another network of containers. So only n1 can expose it.
        (twin.home / "hosts").write_text("10.0.0.1 n1\n10.0.0.3 n2\n")
        twin.start(["sh", "-ec", f"mount --bind hosts /etc/hosts; {member}"], **OPEN)
        wait_until("the twin's end", lambda: "quorate take-over" in twin.log())
        twin.refuses("curl -sS 127.0.0.1:8086/query -d 'q=DROP DATABASE d'", "connect")
        twin.refuses(DROP, "is a copy")
        self.assertIn("quorate take-over", twin.run("curl -sS 127.0.0.1:7180/ready"))

        # Once the copy has taken over, the original is the younger process. It serves again when the copy has ended.
        stop(process)
        twin.run("quorate take-over")
        wait_until("the copy", lambda: twin.succeeds("curl -f 127.0.0.1:8086/health"))
        n2.start(["sh", "-ec", member], **OPEN)
        wait_until("the original's refusal", lambda: "the gateway is closed" in n2.log())
        n2.refuses("curl -sS 127.0.0.1:8086/ping", "connect")
        twin.kill()
        wait_until("the original", lambda: '"d"' in n2.attempt("curl 127.0.0.1:8086/query -d 'q=SHOW DATABASES'").stdout)

    def test_a_copy_of_an_earlier_release_whose_original_has_later_writes(self) -> None:
        host = self.single()
        record = host.dir / "host.json"
        record.write_text(json.dumps({name: value for name, value in json.loads(record.read_text()).items() if name != "place"}))
        host.run("rm quorate/data/place.json; for copy in newer own same; do cp -a quorate $copy; done")
        stop(start(host, "quorate"))
        stop(start(host, "same"))
        node = start(host, "quorate")
        host.run("echo 'm v=2 2' | quorate write d")
        stop(node)
        for copy, choice, points in [("newer", "mv -T", 2), ("own", "quorate take-over", 1)]:
            host.refuses(f"{copy}/run", f"is a copy of {host.dir}/data, which has later writes")
            host.run(advice(host.attempt(f"{copy}/run").stderr, choice))
            node = start(host, copy)
            self.assertEqual(len(host.run("quorate export d", QUORATE_DIR=copy).splitlines()), points)
            stop(node)

    def test_the_recipe_for_a_move(self) -> None:
        host = self.single()
        recipe = blocks(DEPLOY, "Copying or moving the directory", "sh")[0]
        recipe = recipe.replace("/srv/quorate", str(host.dir)).replace("/mnt/quorate", str(host.home / "moved"))
        host.start(["sh", "-c", recipe])
        wait_until("the moved node", lambda: host.attempt("quorate export d", QUORATE_DIR="moved").stdout == POINT)
        host.kill()
        start(host, "moved")
        self.assertEqual(host.run("quorate export d", QUORATE_DIR="moved"), POINT)
        self.assertFalse(host.dir.exists())

    def test_the_recipe_for_a_trial(self) -> None:
        host = Host(self, "n1")
        heading = "Trying something on a copy"
        host.run(f"quorate init --advertise n1; quorate db create metrics; printf '{POINT}' | quorate write metrics")
        self.assertRegex(host.run(blocks(DEPLOY, heading, "sh")[0]), r"(?m)^m\s*$")
        host.run("quorate db drop trial --yes --connect 127.0.0.1:7200 --certs trial/admin")
        host.run(inline(DEPLOY, heading, "kill "))
        self.assertEqual(host.run("quorate export metrics"), POINT)

    def test_a_data_directory_that_is_gone_and_comes_back(self) -> None:
        host = self.single()
        host.env["QUORATE__SHARD__FOLD_AGE_MS"] = "200"
        start(host, "quorate")
        changes = [("mv quorate/data away", "mv -T away quorate/data"), ("mkdir away; mv quorate/data/* away", "mv away/* quorate/data")]
        for count, (harm, cure) in enumerate(changes, 2):
            # This point needs a new shard, whose first fold finds the directory gone.
            host.run(f"echo 'm v=1 {count * 10**15}' | quorate write d --precision ns; {harm}")
            wait_until("the notice", lambda: "renamed or emptied" in " ".join(host.run("quorate status").split()))
            host.refuses("quorate status --wait healthy --timeout 1s", "gave up")
            host.refuses("quorate export d", "renamed or emptied")
            self.assertEqual(list(host.dir.glob("data/*")), [])
            host.run(f"{cure}; quorate status --wait healthy")
            self.assertEqual(len(host.run("quorate export d").splitlines()), count)

    def test_a_member_whose_data_directory_is_emptied(self) -> None:
        n1, n2, n3 = (Host(self, name) for name in ["n1", "n2", "n3"])
        n1.run("quorate init --advertise n1")
        for host in [n2, n3]:
            (host.home / "invite").write_text(n1.run(f"quorate invite {host.name} --advertise {host.name}"))
            host.run("quorate join invite")
        n1.run(f"quorate db create d; printf '{POINT}' | quorate write d --consistency all")
        n3.run("rm -r quorate/data/*")
        wait_until("the notice", lambda: "data_gone" in n1.run("quorate status --json"))
        self.assertIn("incomplete", n1.run("quorate shard ls"))
        n3.run("echo 'm v=2 2' | quorate write d")
        n3.kill()
        start(n3, "quorate")
        wait_until("the refill", lambda: len(n1.attempt("quorate export d --node n3").stdout.splitlines()) == 2)
        n1.run("quorate status --wait healthy --members 3")


if __name__ == "__main__":
    main()

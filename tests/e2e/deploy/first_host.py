"""Removes the first host of a cluster, and then uses invitations that name no other host.

Invariant: where the operator must act, the test does what the error says.
"""

import re
import unittest

from hosts import Host, main, wait_until


class FirstHost(unittest.TestCase):
    def test_invitations_outlive_the_only_node_that_they_name(self) -> None:
        n1, n2, n3, n4 = (Host(self, name) for name in ["n1", "n2", "n3", "n4"])
        n1.run("quorate init --advertise n1; quorate db create d; echo 'm v=1 1' | quorate write d")
        for host in [n2, n3, n4]:
            (host.home / "invite").write_text(n1.run(f"quorate invite {host.name} --advertise {host.name}"))
        (n4.home / "app").write_text(n1.run("quorate invite --client app"))
        for host in [n2, n3]:
            host.run("quorate join invite")
        gateway = n4.start(["quorate", "gateway", "--invite", "app", "--listen", "127.0.0.1:8087"])
        wait_until("the gateway", lambda: '"connected":true' in n4.log() or "a node of the cluster answers" in n4.log())
        n2.run("quorate status --wait replicated --members 3; quorate node-ctl leave n1")
        n1.kill()

        # The gateway runs on, and says how its next start finds the cluster.
        wait_until("the warning", lambda: "have left the cluster, so" in n4.log())
        [flag] = re.findall(r"Start it with (--connect \S+)", n4.log())
        gateway.kill()
        n4.refuses("quorate export d --invite app", "--connect HOST:PORT")
        self.assertEqual(n4.run(f"quorate export d --invite app {flag}"), "m v=1 1\n")

        # Nobody looks for a new host, so it must be told of a member.
        n4.refuses("quorate join invite", "--connect HOST:PORT")
        n4.run("quorate join invite --connect n3:7100")
        n4.refuses("quorate invite n5 --advertise n1", "If the first host is lost")

        # The members look for one that has lost all its files, here a container.
        n2.kill()
        n2.run("rm -r quorate")
        n2.start(["quorate", "container", "--join", "invite", "--replace"])
        wait_until("the data", lambda: n2.attempt("quorate export d --node n2").stdout == "m v=1 1\n")


if __name__ == "__main__":
    main()

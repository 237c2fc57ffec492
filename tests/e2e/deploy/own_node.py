"""A process reaches its own node whatever the firewall, the addresses and DNS say, and a command tries both of its ways.

Invariant: the firewall's rule is the one that stands in the manual.
"""

import subprocess
import unittest

from hosts import Host, main, wait_until
from manual import blocks

SETTINGS = {"INFLUXDB_HTTP_AUTH_ENABLED": "false", "QUORATE__FOUND_AFTER_S": "0"}
DROP_ALL_UDP = "table inet closed { chain input { type filter hook input priority 0; meta l4proto udp drop; }; }"
CURL = "curl -fsS --noproxy '*' --max-time 30"


class OwnNode(unittest.TestCase):
    """One host whose node has a gateway."""

    def setUp(self) -> None:
        self.host = Host(self, "n1")

    def start(self, advertise: str, **variables: str) -> subprocess.Popen[bytes]:
        """Starts the node, and checks that its gateway stores a point and returns it."""
        process = self.host.start(["quorate", "container", "--scripts", "none", "--advertise", advertise], **SETTINGS, **variables)
        url, value = "http://127.0.0.1:8086", process.pid

        def is_ready() -> bool:
            assert process.poll() is None, self.host.log()
            return self.host.succeeds(f"{CURL} {url}/query --data-urlencode 'q=CREATE DATABASE d' | grep -v error")

        wait_until("the gateway", is_ready)
        wait_until("a write", lambda: self.host.succeeds(f"{CURL} '{url}/write?db=d' -d 'room t={value} 1'"))
        self.assertIn(f",{value}]", self.host.run(f"{CURL} '{url}/query?db=d' --data-urlencode 'q=SELECT t FROM room'"))
        return process

    def install(self, rules: str) -> None:
        """Loads rules of nftables."""
        (self.host.home / "rules").write_text(rules)
        self.host.run("nft -f rules")

    def check_command(self) -> None:
        """A command that finds the cluster by the host's directory reaches the node."""
        wait_until("an answer to the command", lambda: self.host.succeeds("quorate export d | grep room"))

    def test_the_rule_of_the_manual_keeps_only_strangers_out(self) -> None:
        first = self.start(self.host.address)
        self.install(blocks("docs/operating/network.md", "Ports", "text")[0])
        first.terminate()
        first.wait()
        self.start(self.host.address)
        self.check_command()
        other, flags = Host(self, "n2"), f"--connect {self.host.address}:7100 --certs {self.host.dir}/admin"
        wait_until("an answer to another host", lambda: other.succeeds(f"quorate db ls {flags}"))
        other.run("ip addr flush dev eth0; ip addr add 10.0.1.2/16 dev eth0")
        self.host.run("ip route add 10.0.1.0/24 dev eth0")
        other.refuses(f"quorate db ls {flags}", "no node reachable")
        self.host.run("nft flush ruleset")
        wait_until("an answer without the rule", lambda: other.succeeds(f"quorate db ls {flags}"))

    def test_the_gateway_needs_no_udp_and_a_command_names_both_addresses(self) -> None:
        self.install(DROP_ALL_UDP)
        self.start(self.host.address)
        self.host.refuses("quorate db ls", f"{self.host.address}:7100 or 127.0.0.1:7100")

    def test_a_host_needs_no_loopback_address_of_ipv6(self) -> None:
        self.host.run("ip -6 addr flush dev lo")
        self.start(self.host.address, QUORATE__LISTEN="[::]:7100")
        self.check_command()

    def test_a_first_start_and_commands_need_no_name_in_dns(self) -> None:
        self.start("db-0.db.invalid")
        self.check_command()
        self.host.refuses("quorate status --wait healthy --timeout 5s", "answers only at 127.0.0.1:7100")

    def test_another_cluster_at_the_local_address_is_not_taken_for_the_node(self) -> None:
        first = self.start(self.host.address)
        first.terminate()
        first.wait()
        self.host.run("quorate init --dir other --advertise 127.0.0.1 --gateway 127.0.0.1:8087")
        self.host.refuses("quorate db ls", "is a node running there?")


if __name__ == "__main__":
    main()

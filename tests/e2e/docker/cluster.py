"""The Compose file under load, through faults, lost volumes and an upgrade.

Invariant: the file changes only in its images, ports and processor shares. Prometheus is Debian's. Grafana does not run: a container
that only waits takes its place, and gets its files.
"""

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

from gateway import Gateway, Load, exported
from machine import BASE, PEERS, Machine, free_port, wait_until, with_share
from page import command
from single import released, version

UP = command("compose .* up --build")
UPGRADE = command("compose .* --no-deps n1")
DOWN = command("compose .* down --volumes")
INVITE_FIRST = " &&\n".join(map(command, ["^tar -c pki", "quorate invite n1", "rm -r .*pki"]))
WAIT = command("^quorate status --wait replicated")
NODES = ["n1", "n2", "n3"]
PASSWORD = "pa$sword ${x}:$$"


class Cluster:
    def __init__(self, machine: Machine) -> None:
        self.machine, self.file = machine, machine.home / "node/deploy/compose.yaml"
        self.gateways = [Gateway(free_port(), PASSWORD) for _ in NODES]
        name = machine.name
        machine.check_out(machine.program)
        machine.run(f"docker build -t {name}-prometheus -", f'FROM {PEERS}\nUSER nobody\nENTRYPOINT ["prometheus"]\n')
        machine.run(f"docker build -t {name}-grafana -", f'FROM {BASE}\nUSER 472\nSTOPSIGNAL SIGKILL\nCMD ["sleep", "1d"]\n')
        text = self.file.read_text().replace("image: quorate", f"image: {name}").replace(":3000:", "::")
        text = re.sub(r"image: \w+/(\w+):.*", rf"image: {name}-\1", text)
        for port, gateway in enumerate(self.gateways, 8086):
            text = text.replace(f"127.0.0.1:{port}:", f"127.0.0.1:{gateway.port}:")
        self.file.write_text(with_share(text))

    def follow(self, line: str) -> str:
        return self.machine.follow(line.replace("=secret", f"={shlex.quote(PASSWORD)}"))

    def compose(self, arguments: str) -> str:
        return self.follow(UP.replace("up --build", arguments))

    def container(self, service: str) -> str:
        return f"{self.machine.name}-{service}-1"

    def run(self, service: str, script: str) -> str:
        return self.machine.run(f"docker exec {self.container(service)} {script}")

    def address(self, service: str) -> str:
        [network] = self.machine.inspect(self.container(service))["NetworkSettings"]["Networks"].values()
        return network["IPAddress"]

    def settle(self, load: Load) -> None:
        """Waits until each gateway takes writes, and every copy is there."""
        load.wait_for()
        self.wait_for_copies()

    def wait_for_copies(self) -> None:
        wait_until("all copies", lambda: self.machine.attempt(f"docker exec {self.container('n2')} {WAIT}").returncode == 0)

    def logged_at(self, service: str, words: str) -> str:
        """The time of a service's first log line with these words, in a form that sorts by time."""
        lines = self.machine.run(f"docker logs --timestamps {self.container(service)} 2>&1").splitlines()
        return min(line.split()[0] for line in lines if words in line)

    def lose(self, service: str) -> None:
        self.machine.run(f"docker rm --force {self.container(service)} {self.container('invite')}")
        self.machine.run(f"docker volume rm {self.machine.name}_{service}")

    def compare(self, load: Load, after: str) -> None:
        """A read at quorum has every acknowledged point."""
        promised = load.promised()
        load.compare(f"the cluster after {after}", self.gateways[1].points(), promised)

    @contextmanager
    def loaded(self, at_once: bool = True) -> Iterator[Load]:
        """Runs the cluster under load. Afterwards, every node must have every acknowledged point."""
        self.follow(f"{UP} --detach")
        if not at_once:
            self.wait_for_copies()
        with Load(self.gateways) as load:
            self.settle(load)
            yield load
            self.settle(load)
        self.compare(load, "the load")
        promised = load.promised()
        for node in NODES:

            def own(node: str = node) -> set[str]:
                return exported(self.run(node, f"quorate export metrics --node {node}"))

            wait_until(f"the hints for {node}", lambda: promised <= own())
            load.compare(node, own())
        self.follow(DOWN)
        assert not self.machine.listed("volume ls", "Name")


def faults(machine: Machine) -> str:
    cluster, network = Cluster(machine), f"{machine.name}_default"
    n1, n2, n3 = map(cluster.container, NODES)
    with cluster.loaded() as load:
        scraped = "curl -fsS prometheus:9090/api/v1/query -d 'query=sum(quorate_node_healthy)'"
        wait_until("the scrapes", lambda: '"3"' in machine.attempt(f"docker exec {n1} {scraped}").stdout)
        # Grafana expands a variable without braces once, and every other form again.
        sources = cluster.run("grafana", "cat /etc/grafana/provisioning/datasources/quorate.yml")
        assert "password: $GF_SECURITY_ADMIN_PASSWORD " in sources, sources
        assert cluster.run("grafana", "sh -c 'cat $GF_SECURITY_ADMIN_PASSWORD__FILE'") == PASSWORD

        for fault, cure, others in [
            (f"kill {n1}", f"start {n1}", [1, 2]),
            # The engine hangs for good if `docker pause` freezes a health check that is just starting.
            (f"kill --signal STOP {n2}", f"kill --signal CONT {n2}", [0, 2]),
            (f"network disconnect {network} {n3}", f"network connect --alias n3 {network} {n3}", [0, 1]),
        ]:
            machine.run(f"docker {fault}")
            load.wait_for(senders=others)
            machine.run(f"docker {cure}")
            load.wait_for()
            cluster.compare(load, fault)

        # Docker gives the lowest free address, so two nodes that start in the other order get each other's.
        before = {node: cluster.address(node) for node in ["n2", "n3"]}
        order = sorted(before, key=lambda node: int(before[node].split(".")[-1]), reverse=True)
        machine.run(f"docker kill {n2} {n3}")
        for node in order:
            machine.run(f"docker start {cluster.container(node)}")
        assert all(cluster.address(node) != address for node, address in before.items())
        load.wait_for()
        cluster.compare(load, "new addresses")

        cluster.compose("down")
        cluster.compose("up --detach")
    return f"{len(load.promised())} acknowledged points are on every node"


def slow_first_start(machine: Machine) -> str:
    """A node that joined during the first start of n1 would refuse the users that n1 has yet to create."""
    cluster = Cluster(machine)
    script = machine.home / "users.iql"
    script.write_text("".join(f"CREATE USER u{number} WITH PASSWORD 'secret';\n" for number in range(40)))
    script.chmod(0o644)
    mount = f'"{script}:/docker-entrypoint-initdb.d/users.iql:ro"'
    cluster.file.write_text(cluster.file.read_text().replace('volumes: ["n1:', f'volumes: [{mount}, "n1:', 1))
    with cluster.loaded():
        # Only the node that follows the first start logs its memory.
        assert cluster.logged_at("n1", "quorate::memory") < cluster.logged_at("invite", "is only for n1")
    return "no node is invited before the first start is over"


def lost_volumes(machine: Machine) -> str:
    cluster = Cluster(machine)
    with cluster.loaded() as load:
        machine.run(f"docker cp {cluster.container('n1')}:/var/lib/influxdb/quorate/pki .")

        def recover(after: str) -> None:
            cluster.compose("up --detach")
            cluster.settle(load)
            cluster.compare(load, after)

        def lose_invitations() -> None:
            cluster.compose("down")
            machine.run(f"docker volume rm {machine.name}_invitations")

        lose_invitations()
        recover("lost invitations")
        for node in ["n2", "n3"]:
            cluster.lose(node)
            cluster.compose("up --detach")
            wait_until("the refusal", lambda node=node: "add --replace" in machine.log(cluster.container(node)))
            cluster.file.write_text(cluster.file.read_text().replace(f"/invitations/{node}]", f"/invitations/{node}, --replace]"))
            recover(f"the loss of {node}")
        cluster.lose("n1")
        recover("the loss of n1")

        # The CA's key has gone with that volume, so nobody makes the invitations again.
        lose_invitations()
        recover("lost invitations without a CA")
        cluster.lose("n1")
        cluster.compose("up --detach --no-deps n1")
        wait_until("the refusal", lambda: "does not create a second one" in machine.log(cluster.container("n1")))
        machine.run(INVITE_FIRST.replace("HOST", "n1").replace("CONTAINER", cluster.container("n2")))
        invitation = (machine.home / "n1.invite").read_text()
        machine.run(
            f"docker run --rm -i -v {machine.name}_invitations:/invitations --entrypoint tee {machine.name} /invitations/n1", invitation
        )
        text = cluster.file.read_text()
        cluster.file.write_text(text.replace("--advertise, n1, --invitations, /invitations", "--join, /invitations/n1, --replace"))
        recover("the loss of n1 and its invitation")
    return f"{len(load.promised())} acknowledged points are on every node"


def removed_volumes(machine: Machine) -> str:
    cluster = Cluster(machine)
    cluster.follow(f"{UP} --wait")
    cluster.wait_for_copies()
    volumes = {f"{machine.name}_{node}" for node in NODES}
    cluster.compose("down")
    cluster.compose("down --volumes n1")
    assert volumes - set(machine.listed("volume ls", "Name")) == {f"{machine.name}_n1"}
    cluster.compose("up --detach")
    wait_until("the refusal", lambda: "does not create a second one" in machine.log(cluster.container("n1")))
    wait_until("two members", lambda: machine.attempt(f"docker exec {cluster.container('n2')} quorate db create other").returncode == 0)
    cluster.compose("down")
    cluster.compose("down --volumes n3")
    assert volumes - set(machine.listed("volume ls", "Name")) == {f"{machine.name}_n3"}
    return "the other nodes keep their volumes, and an empty n1 founds nothing"


def rolling_upgrade(machine: Machine) -> str:
    cluster, new = Cluster(machine), machine.program
    machine.check_out(released(machine))
    # With 0.1.6, a first write during a join can leave its shard with one copy.
    with cluster.loaded(at_once=False) as load:
        old = version(machine, cluster.container("n1"))
        machine.check_out(new)
        for node in NODES:
            cluster.follow(UPGRADE.replace("n1", node))
            cluster.settle(load)
            assert version(machine, cluster.container(node)) == machine.run(f"{new} --version")
            cluster.compare(load, f"the upgrade of {node}")
    return f"{len(load.promised())} acknowledged points are on every node, from {old.strip()} on"

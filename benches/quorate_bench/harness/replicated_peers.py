"""Starts Valkey, NATS JetStream, PostgreSQL and etcd as three servers each, and their load generators.

Invariant: the servers listen only on the loopback address, and acknowledge a write only after two of them have synced it.
A load generator talks to the leader. It logs its calls in the format of pgbench, and ends after SIGALRM.
"""

import base64
import json
import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Self

from .gateway import Gateway
from .launcher import HERE, free_port
from .meter import child_processes
from .process import STOP_SECONDS, FailedError, Process, Word, check, execute, retry, wait_until

SERVERS = range(3)
START_SECONDS = 60
ANSWER_SECONDS = 30
POLL_SECONDS = 0.05


@dataclass(frozen=True)
class LoadGenerator:
    process: Process
    # The file with a line for each acknowledged call.
    call_log: Path


@contextmanager
def conversation(port: int, request: str, seconds: float = ANSWER_SECONDS) -> Iterator[BinaryIO]:
    """Sends a request on a new connection, and yields the stream of the answers."""
    try:
        with socket.create_connection((HERE.address, port), seconds) as connection, connection.makefile("rb") as answers:
            connection.sendall(request.encode())
            yield answers
    except OSError as error:
        raise FailedError(f"the server at port {port} did not answer: {error}") from None


class ReplicatedPeer:
    """Three servers of one system. The end of a `with` block kills its processes."""

    name: str
    # The usual name of the server's program, which is also the flag that selects this peer.
    command: str
    # The protocol's name in `callers.c`.
    protocol: str

    def __init__(self, program: Path, home: Path) -> None:
        self.program = program
        self.home = home
        self.ports = [free_port() for _ in SERVERS]
        self.servers: list[Process] = []
        self.leader = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for server in self.servers:
            server.kill()

    @classmethod
    def title(cls, program: Path) -> str:
        version = re.search(r"\d+(\.\d+)+", execute(program, "--version"))
        return f"{cls.name} {version[0]}" if version else cls.name

    def server_command(self, number: int) -> list[Word]:
        """Prepares the files of a server, and returns its command."""
        raise NotImplementedError

    def prepare(self) -> None:
        """Finds the leader and creates the place for the rows. It raises `FailedError` while the servers are not ready."""
        raise NotImplementedError

    def stored_rows(self, number: int) -> int:
        """The rows in the copy of one server."""
        raise NotImplementedError

    def pids(self) -> list[int]:
        return [server.pid for server in self.servers]

    def spawn(self, name: str, words: list[Word]) -> Process:
        return Process(words, self.home, self.home / "logs" / f"{name}.log")

    def start(self) -> None:
        for number in SERVERS:
            self.servers.append(self.spawn(f"{self.command}-{number}", self.server_command(number)))

        def prepare_unless_ended() -> None:
            if all(server.is_running() for server in self.servers):
                self.prepare()

        retry(prepare_unless_ended, START_SECONDS, POLL_SECONDS)
        for server in self.servers:
            server.check(server.is_running(), "did not start")

    def start_load(self, callers: int, rows: int, row: str) -> LoadGenerator:
        program = self.home / "callers"
        if not program.exists():
            execute("cc", "-O2", "-o", program, Path(__file__).with_name("callers.c"))

        process = self.spawn("callers", [program, self.protocol, self.ports[self.leader], callers, rows, row])
        return LoadGenerator(process, process.output)

    def wait_stored(self, rows: int) -> None:
        """Fails unless each server gets exactly so many rows."""

        def has_rows(number: int) -> bool:
            return self.stored_rows(number) == rows

        for number in SERVERS:
            wait_until(f"server {number} of {self.name} to have {rows} rows", partial(has_rows, number), ANSWER_SECONDS, POLL_SECONDS)


class Valkey(ReplicatedPeer):
    """A primary and two replicas. With `appendfsync always`, a replica syncs before it confirms the offset that `WAIT 1` waits for."""

    name = "Valkey"
    command = "valkey-server"
    protocol = "valkey"

    def server_command(self, number: int) -> list[Word]:
        data = self.home / f"data-{number}"
        data.mkdir()

        words: list[Word] = [self.program, "--bind", HERE.address, "--port", self.ports[number], "--dir", data, "--logfile", "/dev/stderr"]
        words += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", 0]
        # Snapshots and rewrites of the log would add work that the writes do not need.
        words += ["--save", "", "--auto-aof-rewrite-percentage", 0]
        if number != self.leader:
            words += ["--replicaof", HERE.address, self.ports[self.leader]]
        return words

    def ask(self, number: int, command: str) -> str:
        with conversation(self.ports[number], f"{command}\r\nQUIT\r\n") as answers:
            return answers.read().decode()

    def prepare(self) -> None:
        check(self.ask(self.leader, "INFO replication").count("state=online") == 2, "Valkey's replicas are not online")

        # A new replica syncs nothing until it has written its first log.
        wanted = ("aof_enabled:1", "aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0")
        for number in SERVERS:
            persistence = self.ask(number, "INFO persistence")
            check(all(line in persistence for line in wanted), "a server of Valkey has no log")

        # The primary streams to a new replica only after that replica's first confirmation, which can take a second.
        check(":2\r\n" in self.ask(self.leader, "SET ready 1\r\nWAIT 2 2000"), "Valkey's replicas do not follow")

    def stored_rows(self, number: int) -> int:
        return int(self.ask(number, "XLEN rows").split()[0].removeprefix(":"))


class Nats(ReplicatedPeer):
    """A stream in files with three replicas. `sync_interval: always` needs NATS 2.10, and an older server refuses to start."""

    name = "NATS JetStream"
    command = "nats-server"
    protocol = "nats"

    def __init__(self, program: Path, home: Path) -> None:
        super().__init__(program, home)
        self.route_ports = [free_port() for _ in SERVERS]
        self.monitors = [Gateway(HERE.address, seconds=ANSWER_SECONDS, port=free_port()) for _ in SERVERS]

    def server_command(self, number: int) -> list[Word]:
        settings = {
            "server_name": f"n{number}",
            "listen": f"{HERE.address}:{self.ports[number]}",
            "http": f"{HERE.address}:{self.monitors[number].port}",
            "jetstream": {"store_dir": str(self.home / f"data-{number}"), "sync_interval": "always"},
            "cluster": {
                "name": "bench",
                "listen": f"{HERE.address}:{self.route_ports[number]}",
                "routes": [f"nats://{HERE.address}:{port}" for port in self.route_ports],
            },
        }
        file = self.home / f"nats-{number}.conf"
        file.write_text(json.dumps(settings, indent=2))
        return [self.program, "--config", file]

    def ask(self, subject: str, body: str = "") -> dict[str, Any]:
        request = f'CONNECT {{"verbose":false}}\r\nSUB answer 1\r\nPUB {subject} answer {len(body)}\r\n{body}\r\n'
        # A cluster that has no leader yet does not answer at all.
        with conversation(self.ports[0], request, seconds=1) as answers:
            for line in answers:
                if line.startswith(b"MSG"):
                    answer: dict[str, Any] = json.loads(answers.readline())
                    check("error" not in answer, f"NATS answered {answer}")
                    return answer
        raise FailedError("NATS closed the connection")

    def prepare(self) -> None:
        stream = {"name": "rows", "subjects": ["rows"], "storage": "file", "num_replicas": len(SERVERS)}
        self.ask("$JS.API.STREAM.CREATE.rows", json.dumps(stream))

        cluster = self.ask("$JS.API.STREAM.INFO.rows")["cluster"]
        followers = [replica for replica in cluster.get("replicas", []) if replica["current"]]
        check("leader" in cluster and len(followers) == 2, "the stream of NATS lacks a replica")
        self.leader = int(cluster["leader"].removeprefix("n"))

    def stored_rows(self, number: int) -> int:
        return int(json.loads(self.monitors[number].request("GET", "/jsz"))["messages"])


class Etcd(ReplicatedPeer):
    """Three members with their default settings, which sync the log of Raft."""

    name = "etcd"
    command = "etcd"
    protocol = "etcd"

    def __init__(self, program: Path, home: Path) -> None:
        super().__init__(program, home)
        self.member_urls = [f"http://{HERE.address}:{free_port()}" for _ in SERVERS]

    def server_command(self, number: int) -> list[Word]:
        client_url = f"http://{HERE.address}:{self.ports[number]}"
        members = ",".join(f"n{member}={url}" for member, url in enumerate(self.member_urls))

        words: list[Word] = [self.program, "--name", f"n{number}", "--data-dir", f"data-{number}", "--initial-cluster", members]
        words += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
        words += ["--listen-peer-urls", self.member_urls[number], "--initial-advertise-peer-urls", self.member_urls[number]]
        return words

    def ask(self, number: int, path: str, body: dict[str, object]) -> dict[str, Any]:
        member = Gateway(HERE.address, seconds=ANSWER_SECONDS, port=self.ports[number])
        answer: dict[str, Any] = json.loads(member.request("POST", path, json.dumps(body)))
        return answer

    def prepare(self) -> None:
        statuses = [self.ask(number, "/v3/maintenance/status", {}) for number in SERVERS]
        leaders = [number for number, status in enumerate(statuses) if status.get("leader") == status["header"]["member_id"]]
        check(len(leaders) == 1, "etcd has no leader")
        self.leader = leaders[0]

    def stored_rows(self, number: int) -> int:
        # The range from the key 0 to the key 0 means all keys, and a serializable read uses only the member's own copy.
        zero = base64.b64encode(b"\0").decode()
        answer = self.ask(number, "/v3/kv/range", {"key": zero, "range_end": zero, "count_only": True, "serializable": True})
        return int(answer.get("count", 0))


class PostgreSql(ReplicatedPeer):
    """A primary that waits for either of two standbys. The table has one column of text, and no index."""

    name = "PostgreSQL"
    command = "postgres"

    def __init__(self, program: Path, home: Path) -> None:
        super().__init__(program.resolve(), home)
        # PostgreSQL refuses to run as root.
        self.as_owner: list[Word] = []
        if os.geteuid() == 0:
            shutil.chown(home, "nobody")
            self.as_owner = ["setpriv", "--reuid", "nobody", "--regid", 65_534, "--clear-groups"]

    def __exit__(self, *_: object) -> None:
        # SIGKILL would leave the server's children and its shared memory behind.
        for server in self.servers:
            server.process.send_signal(signal.SIGQUIT)
        for server in self.servers:
            with suppress(subprocess.TimeoutExpired):
                server.process.wait(STOP_SECONDS)
        super().__exit__()

    def start(self) -> None:
        primary = self.home / f"data-{self.leader}"
        options = ["--no-sync", "--auth", "trust", "--username", "bench", "--no-locale"]
        self.spawn("initdb", [*self.as_owner, self.program.with_name("initdb"), *options, primary]).result(START_SECONDS)

        for number in SERVERS:
            if number != self.leader:
                standby = self.home / f"data-{number}"
                execute("cp", "-a", primary, standby)
                (standby / "standby.signal").touch()
        super().start()

    def server_command(self, number: int) -> list[Word]:
        settings = {
            "listen_addresses": HERE.address,
            "port": self.ports[number],
            "unix_socket_directories": "",
            "max_connections": 300,
            "synchronous_commit": "on",
            "synchronous_standby_names": "ANY 1 (*)",
            "wal_retrieve_retry_interval": "100ms",
        }
        if number != self.leader:
            settings["primary_conninfo"] = self.address(self.leader)
        return [*self.as_owner, self.program, "-D", f"data-{number}", *(f"--{name}={value}" for name, value in settings.items())]

    def address(self, number: int) -> str:
        return f"hostaddr={HERE.address} port={self.ports[number]} user=bench dbname=postgres sslmode=disable gssencmode=disable"

    def ask(self, number: int, statement: str) -> str:
        options = ["--no-psqlrc", "--tuples-only", "--no-align"]
        return execute(self.program.with_name("psql"), *options, "--command", statement, self.address(number)).strip()

    def prepare(self) -> None:
        standbys = self.ask(self.leader, "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'")
        check(standbys == "2", "PostgreSQL's standbys do not follow")
        self.ask(self.leader, "CREATE TABLE IF NOT EXISTS lines (line text)")

    def pids(self) -> list[int]:
        """Each connection and each background task has a child process."""
        parents = super().pids()
        return parents + child_processes(parents)

    def start_load(self, callers: int, rows: int, row: str) -> LoadGenerator:
        # Each use of the variable becomes a parameter of its own, so every row is sent.
        script = self.home / "call.sql"
        script.write_text(f"INSERT INTO lines VALUES {', '.join(['(:row)'] * rows)};\n")

        words: list[Word] = [self.program.with_name("pgbench"), "--no-vacuum", "--protocol", "prepared", "--client", callers]
        words += ["--file", script, "--define", f"row={row}", "--log", "--log-prefix", "calls"]
        # pgbench implements its time limit with SIGALRM, so that signal ends it early and in order.
        process = self.spawn("pgbench", [*words, "--time", 600, self.address(self.leader)])
        return LoadGenerator(process, self.home / f"calls.{process.pid}")

    def stored_rows(self, number: int) -> int:
        return int(self.ask(number, "SELECT count(*) FROM lines"))


REPLICATED_PEERS: list[type[ReplicatedPeer]] = [Valkey, Nats, PostgreSql, Etcd]

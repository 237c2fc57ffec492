"""Starts InfluxDB 1.x and VictoriaMetrics, with which Quorate is compared.

Invariant: a peer listens only on the loopback address. Its limits and its logs of requests are off, and so are its reports to its makers.
"""

import json
from functools import partial
from pathlib import Path

from .gateway import Gateway
from .launcher import ANSWER_SECONDS, HERE, Settings, System, free_port
from .process import Process, Word, retry, wait_until


class Peer(System):
    def __init__(self, program: Path, home: Path) -> None:
        super().__init__(program, home)
        self.gateway = Gateway(HERE.address, seconds=ANSWER_SECONDS, port=free_port())
        self.listen = f"{HERE.address}:{self.gateway.port}"
        # The words before the server's command.
        self.wrapper: list[Word] = []

    def words(self, changed: Settings) -> list[Word]:
        raise NotImplementedError

    def restart(self, changed: Settings) -> None:
        """Starts the server, or starts it again with other settings."""
        for server in self.servers:
            server.stop()
        words = [*self.wrapper, self.program, *self.words(changed)]
        self.servers = [Process(words, self.home, self.home / "logs" / f"{type(self).__name__}.log")]
        retry(partial(self.gateway.request, "GET", "/ping"), ANSWER_SECONDS, pause=0.1)


class VictoriaMetrics(Peer):
    remote_write, stores = "/api/v1/write", ("data/data", "data/indexdb")

    def words(self, changed: Settings) -> list[Word]:
        """Only the settings whose names begin with a dash are flags of VictoriaMetrics."""
        flags = [f"{name}={value}" for name, value in changed.items() if name.startswith("-")]
        return ["-storageDataPath=data", f"-httpListenAddr={self.listen}", "-retentionPeriod=100y", *flags]

    def create_database(self, name: str, clause: str = "") -> None:
        """VictoriaMetrics keeps the name of a database as a label."""

    def flush(self) -> None:
        self.gateway.request("GET", "/internal/force_flush")

    def compact(self) -> None:
        self.gateway.request("GET", "/internal/force_merge")


class InfluxDb(Peer):
    stores = ("data/data",)
    # The times without writes after which a shard's cache goes to its files, and after which those are compacted fully.
    SNAPSHOT, COMPACTION = "data.cache-snapshot-write-cold-duration", "data.compact-full-write-cold-duration"

    def __init__(self, program: Path, home: Path) -> None:
        super().__init__(program, home)
        self.backup_address = f"{HERE.address}:{free_port()}"

    def flush(self) -> None:
        """Waits for the snapshots of the cache, so the time `SNAPSHOT` must be short."""

        def is_log_empty() -> bool:
            try:
                return not any(segment.stat().st_size for segment in self.home.glob("data/wal/**/*.wal"))
            except FileNotFoundError:
                return False

        wait_until("InfluxDB to empty its log", is_log_empty)

    def words(self, changed: Settings) -> list[Word]:
        settings = {
            # Debian's build has the first of these two names.
            "reporting-enabled": False,
            "reporting-disabled": True,
            "bind-address": self.backup_address,
            "meta.dir": f"{self.home}/data/meta",
            "monitor.store-enabled": False,
            "http.bind-address": self.listen,
            "http.log-enabled": False,
            "http.max-body-size": 0,
            "data.dir": f"{self.home}/data/data",
            "data.wal-dir": f"{self.home}/data/wal",
            "data.wal-fsync-delay": "0s",
            "data.query-log-enabled": False,
            "data.max-series-per-database": 0,
            "data.max-values-per-tag": 0,
            **changed,
        }
        # Its parser of TOML knows no dotted keys.
        sections: dict[str, str] = {}
        for name, value in settings.items():
            section, _, key = name.rpartition(".")
            sections[section] = sections.get(section, section and f"[{section}]\n") + f"{key} = {json.dumps(value)}\n"
        (self.home / "influxdb.conf").write_text("".join(sections.values()))
        return ["-config", "influxdb.conf"]

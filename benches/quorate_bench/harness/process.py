"""Runs programs, and waits for conditions.

Invariant: every wait has a deadline, and no program sees the caller's QUORATE_ variables, which could name a real cluster.
"""

import os
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self, TypeVar

T = TypeVar("T")
Word = str | int | Path
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
# The TimeoutStopSec of the systemd unit.
STOP_SECONDS = 30


class FailedError(Exception):
    """A command, a request, a wait or a check has failed."""


def check(holds: object, complaint: str) -> None:
    if not holds:
        raise FailedError(complaint)


def execute(*words: Word, text: str = "", seconds: float = 120) -> str:
    """Returns the output of a command that must succeed."""
    try:
        ended = subprocess.run([*map(str, words)], input=text, capture_output=True, text=True, timeout=seconds, env=ENVIRONMENT)
    except subprocess.TimeoutExpired:
        raise FailedError(f"{words[0]} did not end within {seconds} s") from None
    except FileNotFoundError:
        raise FailedError(f"{words[0]} is missing; install it") from None
    check(ended.returncode == 0, f"{Path(str(words[0])).name}: {ended.stderr.strip()}")
    return ended.stdout


def retry(attempt: Callable[[], T], seconds: float = 90, pause: float = 0.5) -> T:
    """Repeats a step until it succeeds, and raises its last error when the time is over."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except FailedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(pause)


def wait_until(what: str, is_done: Callable[[], object], seconds: float = 900, pause: float = 0.2) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        check(time.monotonic() < deadline, f"waited {seconds} s for {what}")
        time.sleep(pause)


class Process:
    """A program in the background, which starts at once. The end of a `with` block kills it."""

    def __init__(self, words: Sequence[Word], home: Path, log: Path) -> None:
        self.words, self.home, self.log, self.output = [*map(str, words)], home, log, log.with_suffix(".out")
        log.parent.mkdir(exist_ok=True)
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        with self.log.open("ab") as log, self.output.open("wb") as output:
            # Standard input stays open, because the emulator of links ends with it.
            self.process = subprocess.Popen(self.words, cwd=self.home, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=output, stderr=log)

    @property
    def pid(self) -> int:
        return self.process.pid

    def is_running(self) -> bool:
        return self.process.poll() is None

    def check(self, holds: object, complaint: str) -> None:
        if not holds:
            raise FailedError(f"{self.log.stem} {complaint}:\n{self.log.read_text(errors='replace')[-2000:]}")

    def result(self, seconds: float = 3_600) -> str:
        """Waits for the program to succeed, and returns its output."""
        wait_until(f"{self.log.stem} to end", lambda: not self.is_running(), seconds, pause=0.05)
        self.check(self.process.returncode == 0, "has failed")
        return self.output.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        """Stops the program as systemd does, and fails if that takes SIGKILL."""
        self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise FailedError(f"{self.log.stem} still ran {STOP_SECONDS} s after SIGTERM") from None

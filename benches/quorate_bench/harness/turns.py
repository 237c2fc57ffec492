"""Lets the systems of a comparison take turns, without waiting idly for each other.

Invariant: only one system at a time gets requests that are measured. Only waits, and loads that are not measured, overlap.
"""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial

from .launcher import Cluster, System
from .process import T
from .setup import PEERS

# A job calls this when it only has to wait, so that the next job can begin.
HandOver = Callable[[], None]


def in_turn(jobs: Iterable[Callable[[HandOver], T]]) -> list[T]:
    """Begins each job when the one before it has handed over or ended, and returns their results. None begins after a failure."""
    begun: list[Future[T]] = []
    with ThreadPoolExecutor() as threads:
        for job in jobs:
            if any(future.done() and future.exception() for future in begun):
                break
            is_free = threading.Event()
            begun.append(threads.submit(job, is_free.set))
            begun[-1].add_done_callback(partial(lambda event, _: event.set(), is_free))
            is_free.wait()
    return [future.result() for future in begun]


@contextmanager
def loaded(
    names: list[str], start: Callable[[str], AbstractContextManager[System]], load: Callable[[System], T]
) -> Iterator[dict[str, tuple[System, T]]]:
    """Starts and loads all systems, and keeps them running. Each comes with the result of its load."""
    # The servers end before the threads are joined, so an interruption does not wait for the loads.
    with ThreadPoolExecutor(len(names)) as threads, ExitStack() as running:
        systems = {name: running.enter_context(start(name)) for name in names}

        def fill(name: str) -> T:
            sys.stderr.write(f"  loading {name}\n")
            return load(systems[name])

        # The runs and passes of a shard depend on the pace of its load, so only the peers are loaded together. Dense passes use that time.
        results = {name: fill(name) for name in names if name.endswith("finished")}
        finishing, peers = [systems[name] for name in results], [name for name in names if name in PEERS]
        results |= zip(peers, threads.map(fill, peers), strict=True)
        for system in finishing:
            if isinstance(system, Cluster):
                system.wait_finished()
        results |= {name: fill(name) for name in names if name not in results}
        yield {name: (systems[name], results[name]) for name in names}

"""Turns the outcomes of the sweep into results, and prints them with their distribution.

Invariant: a result counts only if the answer of every peer that took part agrees with Quorate's.
"""

import statistics
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from ..harness.setup import NODES, PEERS
from ..loads.sweep_answers import difference
from ..tables import TITLES, number, print_table
from .sweep_testbed import QUORATE, Case, Outcome

RATIO_BOUNDS = [0.5, 1, 2, 5]
LARGE_EXCESS_MS = 100


@dataclass(frozen=True)
class Result:
    case: str
    size: str
    nodes: int
    text: str
    # The CPU time of `QUORATE` and of each peer, and for a read also that of its first answer.
    ms: dict[str, float]
    first_ms: dict[str, float]
    # By peer: why only sizes were compared, and how the answers differ.
    by_size: dict[str, str]
    differences: dict[str, str]

    @property
    def best_peer_ms(self) -> float:
        return min(ms for name, ms in self.ms.items() if name != QUORATE)

    @property
    def excess_ms(self) -> float:
        return self.ms[QUORATE] - self.best_peer_ms

    @property
    def ratio(self) -> float:
        return self.ms[QUORATE] / self.best_peer_ms


def compare(case: Case, peer: str, ours: Outcome, theirs: Outcome) -> str:
    if ours.answer is None:
        return f"Quorate has failed: {ours.error}"
    if theirs.answer is None:
        return f"the peer has failed: {theirs.error}"
    return difference(ours.answer, theirs.answer, peer in case.by_size, case.is_unordered)


def results_of(title: str, size: str, case: Case, outcomes: dict[str, Outcome]) -> Iterator[Result]:
    """One result for each cluster. All of them are compared with the same outcomes of the peers."""
    peers = {name: outcome for name, outcome in outcomes.items() if name in PEERS}
    for name, ours in outcomes.items():
        if name in PEERS:
            continue

        compared = {QUORATE: ours, **peers}
        yield Result(
            case=title,
            size=size,
            nodes=NODES[name],
            text=case.text,
            ms={system: outcome.ms for system, outcome in compared.items()},
            first_ms={system: outcome.first_ms for system, outcome in compared.items() if outcome.first_ms is not None},
            by_size={peer: reason for peer, reason in case.by_size.items() if peer in peers},
            differences={peer: found for peer, theirs in peers.items() if (found := compare(case, peer, ours, theirs))},
        )


def print_cases(results: list[Result]) -> None:
    def cost(result: Result, system: str) -> str:
        if system not in result.ms:
            return ""
        return number(result.ms[system]) + ("*" if system in result.by_size else "")

    def row(result: Result) -> list[str]:
        costs = (cost(result, system) for system in (QUORATE, *PEERS))
        return [result.case, result.size, str(result.nodes), *costs, f"{result.excess_ms:+,.1f}", number(result.ratio)]

    print("The cells are milliseconds of CPU time. An asterisk marks an answer that was compared only by its size.\n")
    head = ["case", "size", "nodes", "Quorate", *(TITLES[peer] for peer in PEERS), "excess", "ratio"]
    print_table(head, map(row, sorted(results, key=lambda result: -result.excess_ms)))


def print_by_size(results: list[Result]) -> None:
    cases: dict[tuple[str, str], set[str]] = defaultdict(set)
    for result in results:
        for peer, reason in result.by_size.items():
            cases[reason, TITLES[peer]].add(result.case.partition(": ")[2])

    if cases:
        print()
        rows = ([reason, peer, "; ".join(sorted(titles))] for (reason, peer), titles in sorted(cases.items()))
        print_table(["compared only by size, because", "with", "cases"], rows)


def print_disagreements(results: list[Result]) -> None:
    if results:
        print("\nThese cases do not count, because their answers differ. Quorate's side comes first.\n")
    for result in results:
        print(f"- {result.case} (size {result.size}, nodes {result.nodes}): `{result.text}`")
        for peer, found in result.differences.items():
            print(f"  - {TITLES[peer]}: {found}")


def median_against(results: list[Result], peer: str) -> str:
    ratios = [result.ms[QUORATE] / result.ms[peer] for result in results if peer in result.ms]
    return f"{number(statistics.median(ratios))} in {len(ratios)} cases" if ratios else "-"


def print_figures(nodes: int, results: list[Result]) -> None:
    counts = {
        f"cost at least {LARGE_EXCESS_MS} ms more than the best peer": sum(result.excess_ms >= LARGE_EXCESS_MS for result in results),
        "cost more than the best peer": sum(result.ratio > 1 for result in results),
        "cost at most half": sum(result.ratio <= 0.5 for result in results),
    }
    large = [result for result in results if result.size == "large"]
    rows = [[title, str(count)] for title, count in counts.items()]
    rows.append(["median against VictoriaMetrics, at the large size", median_against(large, "vm")])

    print()
    print_table([f"of {len(results)} cases on {nodes} {'node' if nodes == 1 else 'nodes'}", "figure"], rows)


def print_histogram(results: list[Result]) -> None:
    groups: dict[tuple[int, str], list[Result]] = defaultdict(list)
    for result in sorted(results, key=lambda result: result.nodes):
        groups[result.nodes, result.size].append(result)

    def row(nodes: int, size: str, group: list[Result]) -> list[str]:
        buckets = Counter(bisect_left(RATIO_BOUNDS, result.ratio) for result in group)
        counts = (str(buckets[bucket]) for bucket in range(len(RATIO_BOUNDS) + 1))
        median = statistics.median(result.ratio for result in group)
        return [str(nodes), size, *counts, number(median), *(median_against(group, peer) for peer in PEERS)]

    print("\nThe cells count the cases by their ratio to the best peer.\n")
    medians = ["median", *(f"median against {TITLES[peer]}" for peer in PEERS)]
    head = ["nodes", "size", *(f"up to {bound}" for bound in RATIO_BOUNDS), "beyond", *medians]
    print_table(head, (row(nodes, size, group) for (nodes, size), group in groups.items()))


def print_report(results: list[Result]) -> None:
    agreed = [result for result in results if not result.differences]
    print_cases(agreed)
    print_by_size(agreed)
    print_disagreements([result for result in results if result.differences])

    for nodes in sorted({result.nodes for result in agreed}):
        print_figures(nodes, [result for result in agreed if result.nodes == nodes])
    print_histogram(agreed)

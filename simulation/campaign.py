"""Running many schedules, and checking that enough broke in them: a simulation in which nothing happens proves nothing."""

import logging
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, as_completed
from dataclasses import dataclass, field, fields
from multiprocessing import get_context
from typing import Any

from simulation.checker import InvariantViolation
from simulation.consensus.stats import Stats
from simulation.consensus.world import World

CHUNK = 25  # schedules of one task of a worker process
HASH_SEED = "0"  #: Python's own: sets of texts have an order that depends on it, and with them a schedule


@dataclass(frozen=True)
class Subject:
    """A simulation that a campaign can run."""

    command: str  #: replays a seed, which follows it
    run: Callable[[int, Callable[[str], None] | None], Any]  #: one schedule with a trace; what it did
    stats: type[Any]  #: a dataclass of numbers: what a schedule did
    #: What must happen at least once in this share of the schedules, whatever seeds are chosen.
    required: dict[str, float]


def _run_consensus(seed: int, log: Callable[[str], None] | None) -> Stats:
    return World(seed, log=log).run()


_REQUIRED = {
    "elections": 1.0,
    "commits_under_faults": 0.95,
    "real": 0.35,
    "truncations": 0.7,
    "c_appends": 0.3,
    "c_answers": 0.95,
    "c_wal": 0.95,
    "c_commits": 0.9,
    "pipelined": 0.9,
    "c_pipelined": 0.4,
    "window_closed": 0.8,
    "window_full": 0.4,
    "merged_answers": 0.85,
    "broken_pipelines": 0.8,
    "crashes": 0.75,
    "kills": 0.5,
    "deposed": 0.5,
    "broken": 0.6,
    "migrations": 0.1,
    "pulls": 0.1,
    "pulls_given_up": 0.02,
    "removals": 0.015,
    "clock_jumps": 0.2,
    "disk_failures": 0.15,
    "disk_full": 0.05,
    "power_losses": 0.1,
    "torn": 0.02,
}
CONSENSUS = Subject("python -m simulation", _run_consensus, Stats, _REQUIRED)


@dataclass(slots=True)
class Outcome:
    """The combined results of a set of schedules."""

    subject: Subject = CONSENSUS
    schedules: int = 0
    #: Sum over the schedules, and number of schedules in which it happened at all, by the fields of Stats.
    totals: Counter[str] = field(default_factory=Counter)
    happened: Counter[str] = field(default_factory=Counter)
    #: (seed, what was violated)
    failures: list[tuple[int, str]] = field(default_factory=list)
    cpu_seconds: float = 0.0

    def add(self, other: "Outcome") -> None:
        """Count another set in."""
        self.schedules += other.schedules
        self.totals.update(other.totals)
        self.happened.update(other.happened)
        self.failures += other.failures
        self.cpu_seconds += other.cpu_seconds

    def count(self, stats: Any) -> None:
        """Count one schedule."""
        for each in fields(stats):
            value = getattr(stats, each.name)
            if value:
                self.totals[each.name] += value
                self.happened[each.name] += 1

    def too_little(self) -> list[str]:
        """Describe each event that happened less often than chance explains: more than four standard errors below the required
        share.
        """
        return [
            f"{name} in {self.happened[name]} of {self.schedules} schedules, {share:.0%} were expected"
            for name, share in self.subject.required.items()
            if self.happened[name] < share * self.schedules - 4 * math.sqrt(self.schedules * share * (1 - share))
        ]

    def table(self) -> str:
        """Return a human-readable table of what happened."""
        lines = [f"{'':20} {'total':>12} {'in schedules':>14} {'share':>7} {'required':>9}"]
        for each in fields(self.subject.stats):
            share = self.happened[each.name] / max(self.schedules, 1)
            required = f"{self.subject.required[each.name]:.0%}" if each.name in self.subject.required else ""
            lines.append(
                f"{each.name:20} {self.totals[each.name]:>12,} {self.happened[each.name]:>14,} {share:>7.1%} {required:>9}"
            )
        each_ms = 1000 * self.cpu_seconds / max(self.schedules, 1)
        lines.append(f"{self.schedules:,} schedules, {len(self.failures)} violations, {each_ms:.0f} ms of processor time each")
        return "\n".join(lines)


def run_schedules(subject: Subject, seeds: Iterable[int]) -> Outcome:
    """Run these schedules in this process."""
    outcome = Outcome(subject)
    started = time.process_time()
    for seed in seeds:
        outcome.schedules += 1
        try:
            outcome.count(subject.run(seed, None))
        except InvariantViolation as violation:
            outcome.failures.append((seed, str(violation)))
    outcome.cpu_seconds = time.process_time() - started
    return outcome


def worker_pool(processes: int) -> ProcessPoolExecutor:
    """Worker processes that share nothing with this one, and run a seed as every other process does."""
    os.environ["PYTHONHASHSEED"] = HASH_SEED
    return ProcessPoolExecutor(processes, mp_context=get_context("spawn"), initializer=_quiet)


def _quiet() -> None:
    """Silence the services' logs, which would report failing disks thousands of times."""
    logging.getLogger("neon_services").setLevel(logging.CRITICAL)


def default_processes() -> int:
    """Return the number of processors."""
    return os.cpu_count() or 1


def run_campaign(
    first: int,
    count: int,
    *,
    subject: Subject = CONSENSUS,
    processes: int | None = None,
    progress: Callable[[Outcome], None] = lambda _: None,
    max_failures: int = 10,
) -> Outcome:
    """Run ``count`` schedules from seed ``first`` on, over several processes; stops early after many failures."""
    outcome = Outcome(subject)
    starts = range(first, first + count, CHUNK)
    with worker_pool(processes or default_processes()) as pool:
        waiting: list[Future[Outcome]] = [
            pool.submit(run_schedules, subject, range(start, min(start + CHUNK, first + count))) for start in starts
        ]
        for done in _completed(waiting):
            outcome.add(done)
            progress(outcome)
            if len(outcome.failures) >= max_failures:
                for future in waiting:
                    future.cancel()
                break
    outcome.failures.sort()
    return outcome


def _completed(waiting: list["Future[Outcome]"]) -> Iterator[Outcome]:
    for future in as_completed(waiting):
        yield future.result()

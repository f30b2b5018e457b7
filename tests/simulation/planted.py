"""The register of planted bugs: what is broken, in which profile, and within how many schedules it must be found."""

import contextlib
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

from neon_services.ground.errors import invariant
from simulation.campaign import default_processes, worker_pool
from simulation.checker import InvariantViolation
from simulation.consensus import lane_calls
from simulation.consensus.profile import Profile
from simulation.consensus.world import Kinds, World
from simulation.control_plane.profile import Profile as ControlPlaneProfile
from simulation.control_plane.world import World as ControlPlaneWorld
from simulation.page_store.profile import Profile as PageStoreProfile
from simulation.page_store.world import FEW_CORES
from simulation.page_store.world import World as PageStoreWorld
from tests.simulation import c_mutants, control_plane_mutants, mutants, page_store_mutants, storage_mutants
from tests.simulation.replacements import Mutant
from tests.simulation.storage_mutants import with_disk, with_segments, with_storage, with_store


@dataclass(frozen=True)
class Planted:
    """One planted bug."""

    name: str
    #: One sentence: the mutant's own.
    breaks: str
    kinds: Kinds | Mutant
    #: Schedules within which it must be found: several times what it took.
    within: int
    profile: str = "any"


PROFILES: dict[str, Callable[[Random], Any]] = {
    "any": Profile.draw,
    "moving": Profile.moving,
    "contested": Profile.contested,
    "storage": Profile.storage,
    "wrapping": Profile.wrapping,
    "page_store": PageStoreProfile.draw,
    "control_plane": ControlPlaneProfile.draw,
}


def _planted(mutant: Callable[..., object], kinds: Kinds, within: int, profile: str = "any") -> Planted:
    name = mutant.__name__.replace("_", " ").title().replace(" ", "") if inspect.isfunction(mutant) else mutant.__name__
    return Planted(name, (inspect.getdoc(mutant) or "").splitlines()[0], kinds, within, profile)


_PROPOSERS: list[tuple[type, int, str]] = [
    (mutants.CountsItselfTwice, 20, "any"),
    (mutants.DonorByLength, 200, "any"),
    (mutants.ElectedByOne, 30, "any"),
    (mutants.ForgetsWhoAcknowledged, 20, "any"),
    (mutants.StreamsFromFlush, 50, "any"),
    (mutants.CommitsOfFormerTerms, 1200, "contested"),
    (mutants.JointByNewSetOnly, 200, "moving"),
]
_ACCEPTORS: list[tuple[type, int]] = [
    (mutants.VotesBeforeFlush, 600),
    (mutants.VotesBeforePersist, 20),
    (mutants.VotesTwice, 60),
    (mutants.ForgetsItsPromiseAtBoot, 30),
    (mutants.AdoptsBeforeTruncate, 1200),
    (mutants.NeverTruncates, 30),
    (mutants.FollowsAnyTerm, 150),
    (mutants.BelievesEveryPeer, 1000),
    (mutants.AcknowledgesBeforeFlush, 20),
    (mutants.CommitsBeyondFlush, 20),
    (mutants.ReportsAdoptedHistory, 20),
    (mutants.ForgetsToCutWhatItVoted, 800),
]
_CONTROLLERS: list[tuple[type, int]] = [
    (mutants.FinishesUnsynchronised, 600),
    (mutants.FinishesWithoutTerms, 6000),
    (mutants.SkipsJoint, 60),
]
_STORES: list[tuple[type, int]] = [
    (storage_mutants.SkipsSync, 20),
    (storage_mutants.ReportsPartialRecords, 20),
    (storage_mutants.NoTruncationAfterBoot, 100),
    (storage_mutants.GoesOnAfterAFailedSync, 120),
    (storage_mutants.GoesOnAfterAFailedCut, 300),
    (storage_mutants.BelievesShortWrites, 50),
    (storage_mutants.RecoversToTheCommitOnly, 20),
    (storage_mutants.RecoversWithoutChecksums, 100),
    (storage_mutants.RemovesOneSegmentTooMany, 300),
]
_SEGMENTS: list[tuple[type, int]] = [
    (storage_mutants.NeverMakesSure, 800),
    (storage_mutants.ClearsWhatItSees, 1000),
    (storage_mutants.ForgetsToClear, 20),
    (storage_mutants.KeepsHigherSegments, 400),
    (storage_mutants.SkipsDirectorySync, 20),
]
_STORAGES: list[tuple[type, int]] = [
    (storage_mutants.ReplacesInPlace, 100),
    (storage_mutants.ReplacesUnsynced, 20),
    (storage_mutants.BelievesFailedSaves, 50),
]

_C_CODE: list[tuple[str, int, str]] = [
    ("OneVoteFewer", 20, "any"),
    ("IgnoresTheSecondSet", 200, "moving"),
    ("CountsWhoeverAnswers", 100, "moving"),
    ("CountsAnyGeneration", 50, "moving"),
    ("TellsWhatItReceived", 20, "any"),
    ("AcknowledgesAllInFlight", 20, "any"),
    ("TruncatesAtTheCommit", 20, "any"),
    ("SendsWhatTheRingForgot", 50, "any"),
    ("WrapsTooEarly", 50, "wrapping"),
]

PLANTED: tuple[Planted, ...] = (
    *(_planted(kind, Kinds(proposer=kind), within, profile) for kind, within, profile in _PROPOSERS),
    *(
        Planted(name, c_mutants.CHANGES[name].breaks, c_mutants.with_change(name), within, profile)
        for name, within, profile in _C_CODE
    ),
    *(_planted(kind, Kinds(acceptor=kind), within) for kind, within in _ACCEPTORS),
    _planted(
        mutants.AnyGeneration,
        Kinds(acceptor=mutants.AnyGeneration, proposer=mutants.GenerationBlindProposer),
        200,
        "moving",
    ),
    *(_planted(kind, Kinds(controller=kind), within, "moving") for kind, within in _CONTROLLERS),
    _planted(
        mutants.ChangesWithinAGeneration,
        Kinds(mutants.CountsWithAnyMembers, mutants.TakesAnyMembers, mutants.ChangesWithinAGeneration),
        20,
        "moving",
    ),
    *(_planted(kind, with_store(kind), within, "storage") for kind, within in _STORES),
    _planted(storage_mutants.AppendsWithoutSync, Kinds(lane=storage_mutants.AppendsWithoutSync), 20, "storage"),
    _planted(storage_mutants.AppendsPartialRecords, Kinds(lane=storage_mutants.AppendsPartialRecords), 20, "storage"),
    _planted(storage_mutants.TakesFromTheDeposed, Kinds(lane=storage_mutants.TakesFromTheDeposed), 300, "storage"),
    *(_planted(kind, with_segments(kind), within, "storage") for kind, within in _SEGMENTS),
    *(_planted(kind, with_storage(kind), within, "storage") for kind, within in _STORAGES),
    _planted(storage_mutants.NoDirectorySync, with_disk(storage_mutants.NoDirectorySync), 20, "storage"),
    _planted(storage_mutants.SkipsSyncfsAtBoot, Kinds(storage=storage_mutants.SkipsSyncfsAtBoot), 500, "moving"),
    _planted(storage_mutants.PublishesUnsyncedCopy, Kinds(storage=storage_mutants.PublishesUnsyncedCopy), 100, "moving"),
    _planted(storage_mutants.TellsItsPromise, Kinds(node=storage_mutants.TellsItsPromise), 200, "contested"),
    _planted(storage_mutants.PullsByPromisedTerm, Kinds(node=storage_mutants.PullsByPromisedTerm), 5000, "moving"),
    _planted(
        storage_mutants.removes_committed_wal,
        Kinds(removal_horizon=storage_mutants.removes_committed_wal),
        200,
        "storage",
    ),
    *(
        Planted(name, inspect.getdoc(mutant.replacement) or "", mutant, mutant.within, "page_store")
        for name, mutant in page_store_mutants.MUTANTS.items()
    ),
    *(
        Planted(name, inspect.getdoc(mutant.replacement) or "", mutant, mutant.within, "control_plane")
        for name, mutant in control_plane_mutants.MUTANTS.items()
    ),
)
BY_NAME = {planted.name: planted for planted in PLANTED}


@dataclass(frozen=True, slots=True)
class Found:
    """How a planted bug was found; ``schedules`` is 0 when it was not."""

    name: str
    schedules: int
    seed: int
    invariant: str
    text: str


@contextlib.contextmanager
def _without_assertions() -> Iterator[None]:
    """They would stop some bugs, and in C the process, before the simulation has shown that it finds them."""
    with contextlib.ExitStack() as patches:
        patches.enter_context(patch.object(lane_calls, "_library", partial(c_mutants.library_with, "")))
        for name, module in list(sys.modules.items()):
            if (
                name.startswith("neon_services.")
                and vars(module).get("invariant") is invariant
                and not name.endswith(".errors")
            ):
                patches.enter_context(patch.object(module, "invariant", lambda *_: None))
        yield


def run_planted(name: str, seed: int, log: Callable[[str], None] | None = None) -> None:
    """One schedule with a planted bug. Raises InvariantViolation."""
    planted = BY_NAME[name]
    kinds, draw = planted.kinds, PROFILES[planted.profile]
    if isinstance(kinds, Kinds):
        with _without_assertions():
            World(seed, kinds=kinds, draw=draw, log=log).run()
    elif planted.profile == "page_store":
        with kinds.planted():
            world = PageStoreWorld(seed, draw=draw, log=log)
            world.cores = FEW_CORES  # see tests/harness/profile.py
            world.run()
    else:
        with kinds.planted():
            ControlPlaneWorld(seed, draw=draw, log=log).run()


def search(name: str, known: int | None = None) -> Found:
    """Run schedules until the planted bug is found, or as many as it may take; first the one that has found it before."""
    for seed in (*([] if known is None else [known]), *range(BY_NAME[name].within)):
        try:
            run_planted(name, seed)
        except InvariantViolation as violation:
            return Found(name, seed + 1, seed, violation.invariant, str(violation))
    return Found(name, 0, -1, "", f"{name} was not found in {BY_NAME[name].within} schedules")


def search_all(known: Mapping[str, int | None], processes: int | None = None) -> dict[str, Found]:
    """Search for many at once, the long searches first. ``known`` has the seed that has found each, if it is known."""
    ordered = sorted(known, key=lambda name: -BY_NAME[name].within)
    with worker_pool(processes or default_processes()) as pool:
        return {found.name: found for found in pool.map(search, ordered, [known[name] for name in ordered])}

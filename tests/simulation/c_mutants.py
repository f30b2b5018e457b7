"""Planted bugs in the C code that acknowledges commits: the production source with one text replaced, and compiled."""

import ctypes
import functools
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from neon_services.lanes.structures import bind
from simulation.consensus.lane_calls import CommitCode
from simulation.consensus.world import Kinds

SOURCES = Path(__file__).parents[2] / "neon_native"
CHANGED = SOURCES / "lane" / "proposer_lane.c"


class Change(NamedTuple):
    """One bug: what it does, the text that must occur once in the source, and what stands there instead."""

    breaks: str
    old: str
    new: str


CHANGES = {
    "OneVoteFewer": Change(
        "Believes one acknowledgement fewer than a quorum to be enough.",
        "needed = proposer->voters[set] / 2 + 1;",
        "needed = proposer->voters[set] / 2;",
    ),
    "IgnoresTheSecondSet": Change(
        "Counts only the old members while the membership changes.",
        "if (proposer->voters[1] != 0)",
        "if (false)",
    ),
    "CountsWhoeverAnswers": Change(
        "Counts safekeepers that have no vote in a set towards its quorum.",
        "have += (proposer->member[k]->voter >> set & 1) && ",
        "have += ",
    ),
    "CountsAnyGeneration": Change(
        "Takes an acknowledgement of a safekeeper that has joined another configuration.",
        "network_u32(answer + AT_GENERATION) != proposer->generation ||",
        "",
    ),
    "TellsWhatItReceived": Change(
        "Tells Postgres the end of the WAL that it sent, instead of what is committed.",
        "network_put_u64(status + 14, proposer->commit_lsn);",
        "network_put_u64(status + 14, proposer->ring_end);",
    ),
    "AcknowledgesAllInFlight": Change(
        "Takes the answer to one append for the answer to all that are in flight.",
        "member->flush_lsn = flush_lsn;",
        "member->flush_lsn = member->sent_lsn;",
    ),
    "TruncatesAtTheCommit": Change(
        "Tells safekeepers that everybody has the WAL that a quorum has.",
        "truncate_lsn = everywhere_lsn(proposer);",
        "truncate_lsn = everywhere_lsn(proposer) ? commit_lsn : 0;",
    ),
    "SendsWhatTheRingForgot": Change(
        "Sends a safekeeper that lags what stands in the ring now where its WAL was.",
        "member->sent_lsn < proposer->ring_start ||",
        "",
    ),
    "WrapsTooEarly": Change(
        "Puts the wrong bytes at the beginning of the ring when WAL comes round its end.",
        "memcpy(proposer->ring, data + first, size - first);",
        "memcpy(proposer->ring, data, size - first);",
    ),
}


@functools.cache
def library_with(name: str) -> ctypes.CDLL:
    """The library without assertions, and with this bug if one is named. Raises ValueError when that cannot be planted."""
    change, source = CHANGES[name] if name else Change("", "", ""), CHANGED.read_text()
    if name and source.count(change.old) != 1:
        raise ValueError(f"{name}: {change.old!r} occurs {source.count(change.old)} times in {CHANGED}, once is expected")
    with tempfile.TemporaryDirectory() as directory:
        changed, built = Path(directory) / CHANGED.name, Path(directory) / "library.so"
        changed.write_text(source.replace(change.old, change.new))
        others = [path for path in CHANGED.parent.glob("*.c") if path != CHANGED]
        others += [*SOURCES.glob("wal/*.c"), *SOURCES.glob("threads/*.c")]
        options = ["-shared", "-fPIC", "-O1", "-std=gnu2x", "-D_GNU_SOURCE", "-DINVARIANT(condition)="]
        options += [f"-I{SOURCES / folder}" for folder in (".", "lane", "threads", "wal")]
        subprocess.run(["cc", *options, "-o", built, changed, *others], check=True)
        library = ctypes.CDLL(str(built))
    library.crc32c_init()  # the scanners that it is given were started by the real library
    return bind(library)


def with_change(name: str) -> Kinds:
    """A world whose proposers have this bug."""
    return Kinds(code=type(name, (CommitCode,), {"compiled": staticmethod(functools.partial(library_with, name))}))

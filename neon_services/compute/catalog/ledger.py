"""Which changes of the control plane this history has applied, kept in the database itself.

So the note of a change commits with it, and a branch or a restore has exactly the notes of the changes that its data have. The
ledger is one row of pg_shdescription that describes no object: unlike a table, it is in no dump and in no publication.
"""

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from neon_services.compute.sessions import Session, column
from neon_services.protocols.catalogs import Outcome

_CLASS = "'pg_shdescription'::regclass"
_ROW = f"pg_shdescription WHERE classoid = {_CLASS} AND objoid = 1"
_OUTCOMES_KEPT = 256


class Ledger(msgspec.Struct, omit_defaults=True):
    """The content of the ledger's row in pg_shdescription."""

    timeline: str = ""  #: the last one that was taken over as a new branch
    begun: int = 0  #: a change that takes several transactions has passed its checks
    outcomes: dict[int, Outcome] = {}
    forgotten: int = 0  #: changes up to this one have ended long ago
    unpaused: list[int] = []  #: databases that may still have the source's scheduled jobs
    is_copy: bool = False  #: the jobs that get paused are recorded, so that they can be resumed
    paused_on: dict[int, list[str]] = {}  #: for each job that a copy has paused, the timelines on which it was active
    jobs_ran_on: str = ""  #: the last timeline on which pg_cron has started
    own_timelines: list[str] = []  #: the jobs that were active on one of these are to be activated again
    last_handover: int = 0  #: the newest change that has decided whether the branch acts on outside systems
    sorted_by: str = ""  #: the libraries with whose collations all indexes were found to agree
    disconnected: dict[int, str] = {}  #: for each database's oid, the encrypted options of its foreign servers

    def outcome(self, number: int) -> Outcome | None:
        """Return a change's outcome, or None if the change has not ended."""
        return self.outcomes.get(number, Outcome() if number <= self.forgotten else None)

    def ended(self, number: int, outcome: Outcome, due: Collection[int]) -> "Ledger":
        """Return the ledger with one more outcome."""
        outcomes, forgotten = self.outcomes | {number: outcome}, self.forgotten
        for old in sorted(outcomes)[:-_OUTCOMES_KEPT]:
            if old < min(due):
                del outcomes[old]
                forgotten = max(forgotten, old)
        return replace(self, begun=0 if self.begun == number else self.begun, outcomes=outcomes, forgotten=forgotten)


async def read_ledger(session: Session) -> Ledger:
    """Read the ledger, which is empty before the first change."""
    found = await column(session, f"SELECT description FROM {_ROW}")
    return msgspec.json.decode(found[0], type=Ledger) if found else Ledger()


async def write_ledger(session: Session, ledger: Ledger) -> Ledger:
    """Store the ledger, in the caller's transaction if there is one."""
    text = msgspec.json.encode(ledger).decode()
    msgspec.json.decode(text, type=Ledger)  # a branch with an unreadable ledger could never start again
    async with session.transaction():
        await session.execute(f"DELETE FROM {_ROW}")  # type: ignore[arg-type]
        await column(session, f"INSERT INTO pg_shdescription VALUES (1, {_CLASS}, %s) RETURNING objoid", text)
    return ledger

"""Applies ``spec.catalog_changes``, in order and each at most once.

Invariants: an outcome is reported only when it is in the ledger, so it never changes. A refusal has changed nothing. A change
that takes several transactions is checked first; once it has begun it is not refused, but tried again until it is done.
"""

import logging
from collections.abc import Sequence

import psycopg
from msgspec.structs import replace

from neon_services.compute.catalog import database_changes, personal_logins, role_changes
from neon_services.compute.catalog.database_changes import refusal_of
from neon_services.compute.catalog.ledger import Ledger, read_ledger, write_ledger
from neon_services.compute.catalog.outside import Outside
from neon_services.compute.catalog.privileges import ensure_privileges
from neon_services.compute.catalog.takeover import take_over
from neon_services.compute.sessions import ChangeRefused, Server, Session, column
from neon_services.compute_host.postgres_messages import CANNOT_START
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError
from neon_services.protocols.catalogs import Change, Outcome

log = logging.getLogger(__name__)

_MESSAGE_MAX = 1000


class CatalogChanges:
    """Applies the catalog changes of one compute, and remembers their outcomes."""

    def __init__(self, server: Server, privileged_role: str, copy_key: str = "") -> None:
        self._server = server
        self.copy_key = copy_key
        self._privileged_role = privileged_role
        self._ledger = Ledger()
        self._has_arrived = False  # this call of ``apply`` has detached a new timeline already
        self._runs_jobs = False

    def outcomes(self, changes: Sequence[Change]) -> dict[int, Outcome]:
        """Return the outcomes of those changes that have ended, by ID."""
        return {change.id: outcome for change in changes if (outcome := self._ledger.outcome(change.id)) is not None}

    async def apply(
        self, changes: Sequence[Change], new_branch: str = "", *, runs_jobs: bool = False, is_starting: bool = True
    ) -> str | None:
        """Apply what is due, take over the timeline ``new_branch`` once, and return why a change is left for later.

        A start says with ``runs_jobs`` that pg_cron is loaded. Raises NeonError when a takeover fails: then the compute must
        not serve.
        """
        actions = {change.action for change in changes}
        takes_over = bool(new_branch) or runs_jobs or "take_over" in actions or (is_starting and "stop_acting" in actions)
        self._runs_jobs |= runs_jobs
        self._has_arrived = False
        try:
            async with await self._server.connect() as session:
                outside = Outside(self._server, session, self.copy_key, is_starting)
                if changes or takes_over:
                    self._ledger = await read_ledger(session)
                if new_branch and self._ledger.timeline != new_branch:
                    await self._take_new_timeline(outside, changes, new_branch)
                problem = await self._apply_all(outside, changes)
                if runs_jobs:
                    self._ledger = await outside.settle_jobs(self._ledger)
                return problem
        except (psycopg.Error, ValueError) as error:
            if takes_over:
                reason = f"the branch cannot be prepared for its first start: {str(error).strip()}"
                if isinstance(error, psycopg.OperationalError):  # it may pass
                    raise NeonError(reason) from error
                raise NeonError(f"{CANNOT_START}: {reason}", code=ErrorCode.POSTGRES_CANNOT_START) from error
            return str(error).strip()

    async def _take_new_timeline(self, outside: Outside, changes: Sequence[Change], timeline: str) -> None:
        """Take over the data on a new timeline.

        They count as a copy, unless a due takeover says otherwise. Passwords wait for that takeover's turn.
        """
        due = next((one for one in changes if one.action == "take_over" and self._ledger.outcome(one.id) is None), None)
        arrival = Change(0, "take_over", arrival="copy") if due is None else replace(due, verifiers=None)
        ledger = await take_over(outside, arrival)
        self._ledger, self._has_arrived = await write_ledger(outside.session, replace(ledger, timeline=timeline)), True

    async def _apply_all(self, outside: Outside, changes: Sequence[Change]) -> str | None:
        due, numbers = [change for change in changes if self._ledger.outcome(change.id) is None], [c.id for c in changes]
        session, problem = outside.session, None
        try:
            await ensure_privileges(session, self._privileged_role, create=bool(due))
        except psycopg.Error as error:  # a prepared transaction may hold a lock, and a client has to connect to end it
            problem = f"the privileges of owners are not up to date: {str(error).strip()}"
        for change in due:
            if change.action in ("take_over", "start_acting", "stop_acting"):
                ledger = await self._hand_over(outside, change)
                if self._runs_jobs:  # before the outcome, for which the next branch to run the jobs waits
                    ledger = await outside.settle_jobs(ledger)
                self._ledger = await write_ledger(session, ledger.ended(change.id, Outcome(), numbers))
            elif problem is None:
                try:
                    await self._apply_one(session, change, numbers)
                except psycopg.Error as error:
                    problem = f"{change.action} {change.name} is not finished: {str(error).strip()}"
        return problem

    async def _hand_over(self, outside: Outside, change: Change) -> Ledger:
        if change.action == "take_over":
            return await take_over(outside, change, has_arrived=self._has_arrived)
        if change.id < self._ledger.last_handover:  # its request has arrived late, after that of a newer change
            return self._ledger
        ledger = replace(self._ledger, last_handover=change.id)
        if change.action == "stop_acting":
            return await outside.give_up(ledger)
        return await outside.take_all_back(ledger, change.other_timelines)

    async def _apply_one(self, session: Session, change: Change, numbers: list[int]) -> None:
        try:
            if self._ledger.begun != change.id:
                try:
                    if await self._begin(session, change, numbers):
                        return
                except psycopg.Error as error:
                    raise refusal_of(error) from error
            outcome = await self._finish(session, change)
        except ChangeRefused as refusal:
            # With a broken session this fails, too, and the next attempt finds out from the ledger what has happened.
            outcome = Outcome(refusal.status, str(refusal)[:_MESSAGE_MAX])
        self._ledger = await write_ledger(session, self._ledger.ended(change.id, outcome, numbers))

    async def _begin(self, session: Session, change: Change, numbers: list[int]) -> bool:
        """Apply a change that takes one transaction, or only check a longer one. Return whether the change is done."""
        match change.action:
            case "create_database":
                await database_changes.check_create(session, change)
            case "delete_database":
                await database_changes.check_delete(session, change.name)
            case "delete_role":
                await role_changes.check_delete(self._server, session, change, self._privileged_role)
            case _:
                async with session.transaction():
                    if change.action == "create_role":
                        await role_changes.create(session, change, self._privileged_role)
                    elif change.action == "set_password":
                        await role_changes.set_password(session, change)
                    elif change.action == "personal_login":
                        await personal_logins.renew(session, change)
                    else:
                        await database_changes.alter(session, change)
                    ledger = await write_ledger(session, self._ledger.ended(change.id, Outcome(), numbers))
                self._ledger = ledger
                return True
        self._ledger = await write_ledger(session, replace(self._ledger, begun=change.id))
        return False

    async def _finish(self, session: Session, change: Change) -> Outcome:
        if change.action == "create_database":
            await database_changes.create(session, change, self._privileged_role)
            return Outcome(lsn=(await column(session, "SELECT pg_current_wal_flush_lsn()::text"))[0])
        if change.action == "delete_database":
            await database_changes.delete(self._server, session, change.name)
        else:
            await role_changes.delete(self._server, session, change.name, self._privileged_role)
        return Outcome()

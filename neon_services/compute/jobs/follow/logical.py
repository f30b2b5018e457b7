"""Follows one database by logical replication. It runs in the compute_ctl of the branch's primary, whose Postgres subscribes.

Invariants: it agrees to a cutover only when the schemas, roles and sequences are equal, every table has passed a comparison,
what is not replicated has been copied, and all commits of the source are here. The password is in a file of this compute and
in no catalog, so no branch can log in at the source.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator
from pathlib import Path

from psycopg.conninfo import make_conninfo

from neon_services.compute.catalog.following import LAST_COMMIT
from neon_services.compute.jobs.follow.follower import Follower, some, write_secret
from neon_services.compute.jobs.follow.subscriber import comparison, fence, publication
from neon_services.compute.jobs.follow.subscriber.reconciler import Reconciler
from neon_services.compute.jobs.follow.subscriber.scope import read_scope
from neon_services.compute.jobs.follow.subscriber.subscription import Subscription, on_branch
from neon_services.compute.sessions import Server, exists
from neon_services.ground.errors import NeonError
from neon_services.ground.postgres_majors import MAJORS
from neon_services.ground.supervision import report_failure, supervise
from neon_services.protocols.follow import DIFFERENT_MAX, SUBSCRIPTION, TEXT_MAX, Comparison, Order, Report, Verify
from neon_services.source.sessions import column

log = logging.getLogger(__name__)

_PASSFILE = "neon.source.pgpass"
_PERIOD_S, _COPY_PERIOD_S = 5.0, 1.0
_REST_FACTOR = 20  # reading a large schema takes no more than this part of the source's time
_QUIET_S, _GUARD_PERIOD_S = 1.0, 0.25
_FINISH_PATIENCE_S, _FINISH_VALID_S = 3.0, 30.0
_COMPARISON_ROUNDS = 3
_IS_PAUSED = "replication pauses until the source's open transactions have ended, to begin a comparison of rows"
_IS_STEPPING = "replication pauses while the data that are not replicated are being copied"


class LogicalFollower(Follower):
    """A follower by logical replication, which runs until the subscription is gone or cannot go on."""

    def __init__(self, order: Order, pgdata: Path, server: Server, programs: Path, privileged_role: str) -> None:
        super().__init__(order, pgdata)
        self._server, self._turn, self._fence = server, asyncio.Lock(), fence.Fence()
        if server.major in MAJORS and MAJORS[server.major].has_transaction_timeout:
            for login in self.logins.values():
                login["options"] += " -c transaction_timeout=0"
        parameters = {name: value for name, value in self.primary_login.items() if name != "password"}
        parameters["options"] += " -c lock_timeout=0"  # the slot of each table's copy waits for all open transactions
        password = order.login.password.replace("\\", "\\\\").replace(":", "\\:")
        conninfo = make_conninfo(passfile=write_secret(pgdata / _PASSFILE, f"*:*:*:*:{password}\n"), **parameters)
        self._reconciler = Reconciler(self, self._report, server, programs, privileged_role, conninfo)
        self._comparison, self._is_paused = Comparison(), False
        self._comparing: asyncio.Task[None] | None = None
        self._guarding: asyncio.Task[None] | None = None
        self._finishing: tuple[list[str], asyncio.Task[float]] | None = None  # under this version of the source's fence
        self._last_commit: tuple[list[str], float] = [], 0  # and when it was first seen

    def report(self) -> Report:
        reconciler, found = self._reconciler, self._comparison
        found.different, found.finished_at = reconciler.memory.different[:DIFFERENT_MAX], reconciler.memory.compared_at
        if self._comparing is not None:
            found.state = "running"
        elif found.message or found.different:
            found.state = "failed" if found.message else "different"
        else:
            found.state = "passed" if reconciler.uncompared() == [] else "none"
        self._report.lsn, self._report.comparison = reconciler.progress.arrived_lsn, found
        memory, report = reconciler.memory, reconciler.progress.fill_in(self._report)
        report.timeline, report.verified_lsn, report.lag_bytes = (
            self.order.timeline,
            memory.verified_lsn,
            reconciler.unapplied_bytes,
        )
        report.outdated = memory.outdated[:TEXT_MAX] if self.order.is_copied else ""
        report.roles = memory.roles if report.outdated or not self.order.is_copied else {}
        report.complete_s = report.complete_s if self.order.is_copied else None  # no branch has this copy yet
        return report

    async def run(self) -> None:
        while await self._is_subscribed():
            self._guarding = self._guarding or supervise("guarding the source", self._guard_source)
            async with self._subscription() as subscription:
                await self._reconciler.reconcile(subscription, waits=False)
            usual_s = _PERIOD_S if self._report.state in ("following", "stopped") else _COPY_PERIOD_S
            await asyncio.sleep(max(usual_s, _REST_FACTOR * self._reconciler.cost_s) if self.order.is_copied else usual_s)
        await self.close()

    async def close(self) -> None:
        for task in filter(None, (self._comparing, self._guarding, self._finishing and self._finishing[1])):
            task.cancel()
            await asyncio.wait([task])

    async def _guard_source(self) -> None:
        """Protect the source in a task of its own, because production must not wait for a long round.

        The task ends with the subscription, even if ``run`` is not called again.
        """
        while not self._report.is_final:
            await asyncio.sleep(_PERIOD_S if self.order.is_copied else _GUARD_PERIOD_S)
            try:
                if not self.order.is_copied or await self._is_subscribed():
                    async with self._reconciler.source() as source:
                        await publication.unpublish_endangered(source, self.order.slot)
                        for _ in range(0 if self.order.is_copied else int(_PERIOD_S / _GUARD_PERIOD_S)):
                            await publication.end_blocking_copies(source)
                            await asyncio.sleep(_GUARD_PERIOD_S)
            except NeonError as error:
                log.warning("cannot look whether following harms the source: %s", error)
                await asyncio.sleep(_PERIOD_S)

    @contextlib.asynccontextmanager
    async def _subscription(self) -> AsyncIterator[Subscription]:
        with on_branch():
            async with self._turn, await self._server.connect(self.order.login.dbname) as session:
                await session.execute(publication.SPELLING)
                yield Subscription(session, self.directory)

    async def _is_subscribed(self) -> bool:
        """Return whether the subscription exists, and create it if it is due.

        It is due once the control plane has recorded this server's identifier and sent it in a new order.
        """
        if self._report.is_final:
            return False
        with on_branch():
            async with await self._server.connect() as admin:
                if await exists(admin, "FROM pg_subscription WHERE subname = %s", SUBSCRIPTION):
                    return True
                if self.order.is_copied:  # a cutover has dropped it
                    (self.directory / _PASSFILE).unlink(missing_ok=True)
                    self.say("stopped", "the subscription was dropped", is_final=True)
                    return False
                (self._report.subscriber_id,) = await column(admin, "SELECT system_identifier FROM pg_control_system()")
            return self._report.subscriber_id == self.order.subscriber_id and await self._reconciler.subscribe()

    # -- questions

    async def answer(self, question: str) -> tuple[str, list[str]]:
        if not self.order.is_copied:
            return await super().answer(question)
        try:
            if question not in ("check", "cutover"):
                return await self._sync(), []
            async with self._reconciler.source() as source:
                self._report.survey = await publication.survey(source, self.order.exclusions)
            return await (self._check() if question == "check" else self._cutover())
        except NeonError as error:
            return str(error), []

    async def _sync(self, *, is_fenced: bool = False) -> str:
        if self._is_paused:
            return _IS_PAUSED
        if self._reconciler.steps.is_slow:
            return _IS_STEPPING
        async with self._subscription() as subscription:
            behind = await self._reconciler.reconcile(subscription, waits=True, is_fenced=is_fenced)
        lag = f"{behind >> 10} KiB of its WAL have yet to be applied" if behind else ""
        return self._report.message or self._reconciler.delay or lag

    async def _check(self) -> tuple[str, list[str]]:
        """Return the obstacle to a cutover and the warnings, ignoring that the source still takes writes."""
        behind = await self._sync()
        async with self._reconciler.source() as source:
            writers = await fence.read_writers(source)
            warnings = await publication.left_out(source, self.order.exclusions, self.order.slot)
        with on_branch():
            async with await self._server.connect(self.order.login.dbname) as here:
                warnings += await self._reconciler.tolerated_differences(here)
        obstacle = self._report.message or writers.refusal()
        return obstacle, [*warnings, *writers.warnings(), *([behind] if behind and not obstacle else [])]

    async def _cutover(self) -> tuple[str, list[str]]:
        """Return the obstacle to the cutover and the warnings.

        The rows are checked first, so that the operator is not told to stop production before the long part.
        """
        if self._reconciler.uncompared() is None and (obstacle := await self._sync()):
            return obstacle, []
        obstacle = self._why_rows_may_differ() or await self._why_source_may_write() or await self._sync(is_fenced=True)
        if obstacle := obstacle or self._why_rows_may_differ():
            return obstacle, []
        async with self._reconciler.source() as source:
            writers = await fence.read_writers(source)
        if writers.sessions and not await self._is_quiet():
            return f"the source must make no commit for {_QUIET_S:.0f} s: a session can override its read-only default", []
        return self._fence.obstacle(writers), writers.warnings()

    async def _recheck(self) -> None:
        """Check the rows again without snapshots, because the source should be quiet now.

        A mismatch only calls for a real comparison.
        """
        reconciler = self._reconciler
        async with self._subscription() as subscription, reconciler.source() as source:
            if await reconciler.reconcile(subscription, waits=True, is_fenced=True) or self._report.message:
                raise NeonError(self._report.message or "the source's last commits have yet to be applied")
            await (await read_scope(source, self.order.exclusions)).apply(source)
            await comparison.prepare(source, here := subscription.session)
            memory = await subscription.recall()
            for name in reconciler.tables.keys() & await column(source, publication.RECHECKED):
                columns = reconciler.tables[name].columns
                if not await comparison.has_equal_rows(source, here, name, columns, 0, lambda _: None):
                    memory.equal.pop(name, None)
            await subscription.remember(memory)
            reconciler.memory = memory

    async def _why_source_may_write(self) -> str:
        """Return why the source may still commit, or "".

        Once it cannot, ``_finish`` runs, which may take longer than one request.
        """
        async with self._reconciler.source() as source:
            obstacle = self._fence.obstacle(writers := await fence.read_writers(source))
        if self._finishing is not None and (obstacle or self._finishing[0] != writers.version):
            self._finishing[1].cancel()
            self._finishing = None
        if obstacle:
            return obstacle
        self._finishing = self._finishing or (writers.version, asyncio.create_task(self._finish()))
        task, began = self._finishing[1], time.monotonic()
        if not (await asyncio.wait([task], timeout=_FINISH_PATIENCE_S))[0]:
            return "the data that are not replicated, and the tables without a key, are being compared"
        self._finishing = None
        return "" if task.result() > began - _FINISH_VALID_S else await self._why_source_may_write()

    async def _finish(self) -> float:
        """Copy the unreplicated data and check the tables again. Return the monotonic time of completion."""
        await self._copy_unreplicated()
        await self._recheck()
        return time.monotonic()

    async def _copy_unreplicated(self) -> None:
        with on_branch():
            async with await self._server.connect(self.order.login.dbname) as session:
                await self._reconciler.copy_unreplicated(Subscription(session, self.directory))

    async def _is_quiet(self) -> bool:
        async with self._subscription() as subscription:
            last = await column(subscription.session, LAST_COMMIT)
        if last != self._last_commit[0]:
            self._last_commit = last, time.monotonic()
        return time.monotonic() >= self._last_commit[1] + _QUIET_S

    def _why_rows_may_differ(self) -> str:
        if self._comparing is None and (different := self._reconciler.memory.different):
            return f"the rows of {some(different)} differ from the source's"
        if self._comparing is None and self._reconciler.uncompared() == []:
            return ""
        failure = self._comparison.message
        self._begin_comparison(Verify(only_new=True))
        return "the rows are being compared with the source's" + (f", again after this failure: {failure}" if failure else "")

    # -- the comparison of rows

    def verify(self, wish: Verify) -> None:
        if self.order.is_copied:
            self._begin_comparison(wish)

    def _begin_comparison(self, wish: Verify) -> None:
        if self._comparing is None:
            self._comparison, self._comparing = Comparison(), asyncio.create_task(self._compare(wish))

    async def _compare(self, wish: Verify) -> None:
        try:
            await self._prepare_comparison(wish)
            for _ in range(_COMPARISON_ROUNDS):
                if not (undecided := await self._compare_once(wish.max_rate_mb)):
                    return
            raise NeonError(f"{some(undecided)} were truncated or rewritten during each attempt: pause what does that")
        except (NeonError, OSError) as error:
            self._comparison.message = str(error)[:TEXT_MAX]
        except Exception as error:
            report_failure("comparison", error)
            self._comparison.message = f"internal error: {type(error).__name__}"
        finally:
            self._comparing = None

    async def _prepare_comparison(self, wish: Verify) -> None:
        reconciler = self._reconciler
        async with self._subscription() as subscription:
            memory = await subscription.recall()
            if wish.recopy and memory.different:
                memory.outdated = f"the rows of {some(memory.different)} differ from the source's"
            if not (wish.only_new or wish.recopy):
                memory.equal = {}
            await subscription.remember(memory)
            await reconciler.reconcile(subscription, waits=False)
        if reconciler.versions is not None:
            await self._copy_unreplicated()  # so that a cutover finds little left to copy

    async def _compare_once(self, max_rate_mb: int) -> list[str]:
        """Compare the tables once, and return those that need another snapshot."""
        reconciler, found = self._reconciler, self._comparison

        def progress(size: int) -> None:
            found.compared_bytes += size
            found.total_bytes = max(found.total_bytes, found.compared_bytes)

        async with contextlib.AsyncExitStack() as stack:
            async with self._subscription() as subscription:
                if (names := reconciler.uncompared()) is None or self._report.message:
                    raise NeonError(self._report.message or "tables are being copied")
                if not names:
                    return []
                tables, versions = reconciler.tables, reconciler.versions or {}
                found.total_bytes = found.compared_bytes + sum(tables[name].size for name in names)
                here = await stack.enter_async_context(await self._server.connect(self.order.login.dbname))
                source = await stack.enter_async_context(reconciler.source())
                try:
                    self._is_paused = True
                    await comparison.take_snapshots(self.primary_login, subscription, source, here)
                finally:
                    self._is_paused = False
            verdicts = {
                name: await comparison.has_equal_rows(source, here, name, tables[name].columns, max_rate_mb, progress)
                for name in names
            }
        async with self._subscription() as subscription:
            memory = await subscription.recall()
            memory.note_comparison(verdicts, versions)
            await subscription.remember(memory)
            reconciler.memory = memory
        return [name for name, verdict in verdicts.items() if verdict is None]

"""compute_ctl with ``spec.history``: answers one order with a report for the agent. Only an applied undo changes data."""

import asyncio
import itertools
import logging
import os
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from pathlib import Path

import msgspec
import psycopg

from neon_services.compute.jobs.copying.rows import columns_of
from neon_services.compute.jobs.copying.rules import digests
from neon_services.compute.jobs.history.check.advice import advise
from neon_services.compute.jobs.history.check.check import check_migration
from neon_services.compute.jobs.history.commits import committed, ends_in
from neon_services.compute.jobs.history.comparison import Pages, candidates, measure, probe, require_tables
from neon_services.compute.jobs.history.difference import Difference
from neon_services.compute.jobs.history.listing import Files, Listing, files_of
from neon_services.compute.jobs.history.past import Objection, Past, PastNode, Table
from neon_services.compute.jobs.history.runs import Run, runs_of
from neon_services.compute.jobs.history.undo.live import Live, connect, live_login
from neon_services.compute.jobs.history.undo.plan import Plan
from neon_services.compute.jobs.history.undo.script import Script
from neon_services.compute.jobs.history.undo.work import add_run
from neon_services.compute.jobs.history.wal_reader import NoWal, WalReader
from neon_services.compute.node.node import ComputeOptions
from neon_services.compute.node.postgres_process import server_version
from neon_services.compute.sessions import column
from neon_services.compute.spec import ComputeSpec, parse_spec
from neon_services.ground.errors import NeonError
from neon_services.ground.process import notify_systemd
from neon_services.protocols.major_upgrade import OUTCOME_FILE, Outcome
from neon_services.protocols.row_history import REPORT_BYTES_MAX, REPORT_FILE, ChangedTable, Moment, Order, Report, Stretch

log = logging.getLogger(__name__)

WAL_MAX_BYTES, CHECKED_WAL_MAX_BYTES = 16 << 30, 128 << 30
_SHOWN_BYTES = 4 << 20


class _Job:
    def __init__(self, options: ComputeOptions, spec: ComputeSpec, order: Order, stack: AsyncExitStack) -> None:
        self._options, self._order, self._stack = options, order, stack
        self._specs = {i: replace(parse_spec(source.spec), settings=spec.settings) for i, source in order.sources.items()}
        self._agent = os.environ.pop("NOTIFY_SOCKET", "")  # it would take the stop of one server for the end of the job
        self._numbers, self._heading = itertools.count(), ""

    def _progress(self, text: str) -> None:
        notify_systemd(f"STATUS={self._heading}{' '.join(text.split())}", may_drop=True, address=self._agent)

    def _wal(self, timeline: str) -> WalReader:
        major = server_version(self._options.pgbin) // 10000
        return WalReader(self._specs[timeline], self._order.sources[timeline].first_lsn, major, self._progress)

    def _start(self, moment: Moment, stack: AsyncExitStack) -> PastNode:
        self._progress("starting a compute of the past")
        node = PastNode(self._options, self._specs[moment.timeline], moment.lsn, next(self._numbers))
        stack.push_async_callback(node.remove)
        return node

    async def _open(self, *moments: Moment, stack: AsyncExitStack | None = None) -> list[Past]:
        nodes = [self._start(moment, stack or self._stack) for moment in moments]
        opening = [asyncio.create_task(Past.open(node, self._order, stack or self._stack)) for node in nodes]
        await asyncio.gather(*opening, return_exceptions=True)
        return [task.result() for task in opening]

    async def columns(self) -> Report:
        server = await self._start(self._order.after, self._stack).serving()
        async with await server.connect() as admin:
            databases = await column(admin, "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2")
        return Report(columns=digests([one for name in databases for one in await columns_of(server, name)]))

    def _limit_wal(self, most: int = WAL_MAX_BYTES) -> None:
        if (size := sum(stretch.end - stretch.start for stretch in self._order.stretches)) > most:
            raise Objection(f"the period has {size >> 30} GB of WAL, and the limit is {most >> 30}: choose a shorter one")

    async def check(self) -> Report:
        order = self._order
        self._limit_wal(CHECKED_WAL_MAX_BYTES)
        pasts, wal = await self._open(order.before, order.after), [(self._wal(one.timeline), one) for one in order.stretches]
        if pasts[0].database != pasts[1].database:
            raise Objection(f"database {order.database} has been dropped and created since: migrate a new branch in place")
        return Report(check=await check_migration(order, pasts, wal, self._progress))

    async def advise(self) -> Report:
        order = self._order
        assert order.question is not None and order.workload is not None
        login = live_login(self._options.pgdata.parent, order, "advise")
        return Report(advice=await asyncio.to_thread(advise, login, order.question, order.workload, self._progress))

    async def transactions(self) -> Report:
        order = self._order
        self._limit_wal()

        async def files_at(lsn: int) -> Files:
            async with AsyncExitStack() as stack:
                return await files_of(await Past.open(self._start(order.moment_at(lsn), stack), order, stack))

        (last,) = await self._open(order.after)
        listing = Listing(order, await files_of(last), files_at)
        commits = (
            writes
            for one in order.stretches
            async for writes in committed(self._wal(one.timeline), last.database, one.start, one.end, detail="files")
        )
        return Report(await listing.largest(commits), notes=order.notes + listing.notes)

    async def _commit(self, xid: int, lsn: int) -> Stretch:
        (rest,), wal = self._order.stretches, self._wal(self._order.before.timeline)
        async with aclosing(wal.read(wal.page_of(lsn), rest.end)) as batches:
            async for batch in batches:
                ends = ends_in(batch, 0, wal.major)[1]
                if len(own := ends[(ends["lsn"] == lsn) & (ends["xid"] == xid)]):
                    return Stretch(rest.timeline, lsn, int(own["end_lsn"][0]))
                if batch.next_lsn > lsn:
                    break
        raise Objection("this branch has no such transaction: take its ID from the list")

    async def transaction(self) -> Report:
        order, commit = self._order, await self._commit(self._order.xid, self._order.before.lsn)
        before, after = await self._open(order.before, Moment(commit.timeline, commit.end))
        return self._if_nothing(await self._compare(before, after, None, [commit], order.xid))

    def _if_nothing(self, report: Report) -> Report:
        if not (report.tables or report.undo or report.notes):
            report.notes = [f"only database {self._order.database} was read: if the transaction ran in another, name that"]
        return report

    async def _runs(self, present: Past) -> list[Run]:
        order, (period,) = self._order, self._order.stretches
        commits = sorted(order.commits or [(order.xid, period.start)] * bool(order.xid), key=lambda commit: commit[1])
        last = await self._commit(*commits[-1]) if commits else period
        if len(commits) <= 1:
            return [Run(last.start, last.end, await self._pages(present, [last], commits[0][0] if commits else None))]
        if last.end - period.start > WAL_MAX_BYTES:
            raise Objection(
                f"more than {WAL_MAX_BYTES >> 30} GB of WAL lie between these transactions: undo the later ones first"
            )
        oldest = min((xid for xid, _ in commits), key=lambda xid: (xid - commits[0][0] + 2**31) % 2**32)
        writes = committed(self._wal(last.timeline), present.database, period.start, last.end, oldest, detail="slots")
        columns_file = next(one.file for one in present.tables if one.label == "pg_catalog.pg_attribute")
        runs = await runs_of(writes, set(commits), columns_file)
        if missing := set(commits).difference(*(run.commits for run in runs)):
            raise Objection(
                f"transaction {min(missing)[0]} has not written in database {order.database}: take the IDs from its list"
            )
        return runs

    async def undo(self) -> Report:
        order, timeline = self._order, self._order.before.timeline
        home, programs = self._options.pgdata.parent, Path(self._options.pgbin).parent
        present = await connect(home, order, self._stack) if order.live else (await self._open(order.after))[0]
        plan, runs, report = Plan(present, order), await self._runs(present), Report(tables=[])
        sink, tables = Live(plan, programs, self._progress) if order.live else Script(plan), set[Table]()
        for number, run in enumerate(runs, 1):
            self._heading = f"group {number} of {len(runs)} of the transactions: " * (len(runs) > 1)
            async with AsyncExitStack() as stack:
                before, after = await self._open(Moment(timeline, run.start), Moment(timeline, run.end), stack=stack)
                if after.database != present.database:
                    raise Objection(f"database {order.database} has been dropped and created since: restore it from a branch")
                tables.update(before.tables, after.tables)
                differences = await add_run(plan, sink, number, (before, after), run.pages, self._progress)
                if len(runs) == 1 and not order.live:
                    for difference in (one for one in differences if not one.is_measured):
                        plan.notes += await measure(difference, self._progress)
                    report.tables = await self._shown(differences)
        self._heading = ""
        oids = {one.oid for one in tables}  # a table may also be named as it is called now
        require_tables(order.tables, [*tables, *(one for one in present.tables if one.oid in oids)])
        plan.check_columns()
        self._progress("looking for conflicts")
        await sink.finish(report)
        report.notes = list(dict.fromkeys(plan.notes))
        return self._if_nothing(report)

    take_back = undo

    async def diff(self) -> Report:
        order = self._order
        before, after = await self._open(order.before, order.after)
        fork, stretches = None, order.stretches
        if order.fork is not None:
            try:
                roleless = msgspec.structs.replace(order, role="")
                fork = await Past.open(self._start(order.fork, self._stack), roleless, self._stack)
            except Objection:  # the database is younger, so the two share no table
                fork = replace(after, tables=[])
        if before.database != after.database:
            fork = replace(after, tables=[])
        return await self._compare(before, after, fork, stretches, None)

    async def _pages(self, past: Past, stretches: list[Stretch], xid: int | None) -> Pages:
        pages = Pages()
        pages.are_known = sum(stretch.end - stretch.start for stretch in stretches) <= WAL_MAX_BYTES
        try:
            for one in stretches if pages.are_known else ():
                async for writes in committed(self._wal(one.timeline), past.database, one.start, one.end, xid, detail="blocks"):
                    pages.add(writes)
        except NoWal as error:
            log.info("comparing whole tables: %s", error)
            pages.are_known = False
        return pages

    async def _compare(self, before: Past, after: Past, fork: Past | None, stretches: list[Stretch], xid: int | None) -> Report:
        require_tables(self._order.tables, [*before.tables, *after.tables])
        differences, notes = candidates(before, after, fork, await self._pages(after, stretches, xid), self._order.tables)
        for difference in differences:
            await probe(difference)
            notes += await measure(difference, self._progress)
        return Report(tables=await self._shown(differences), notes=notes)

    async def _shown(self, differences: list[Difference]) -> list[ChangedTable]:
        changed, room = [one for one in differences if one.count], _SHOWN_BYTES
        for at, difference in enumerate(changed):
            difference.result.rows, size = await difference.rows(self._order.limit, room // (len(changed) - at))
            room -= size
        return [one.result for one in changed]


async def run_history(options: ComputeOptions, spec: ComputeSpec, order: Order) -> int:
    """Run a history job, and return its exit code."""
    outcome = Outcome()
    try:
        async with AsyncExitStack() as stack:
            report = msgspec.json.encode(await getattr(_Job(options, spec, order, stack), order.kind)())
        if len(report) > REPORT_BYTES_MAX:
            raise Objection(
                f"the result has more than {REPORT_BYTES_MAX >> 20} MB: name fewer tables, lower the limit, or use --apply"
            )
        options.pgdata.with_name(REPORT_FILE).write_bytes(report)
    except (NeonError, OSError, psycopg.Error) as error:
        outcome = Outcome(str(error).strip() or type(error).__name__, isinstance(error, Objection))
    options.pgdata.with_name(OUTCOME_FILE).write_bytes(outcome.encode())
    return int(bool(outcome.problem))

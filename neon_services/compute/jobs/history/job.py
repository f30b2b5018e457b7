"""compute_ctl with ``spec.history``: answers one order, writes the report for the agent, and ends. It changes no data."""

import asyncio
import itertools
import logging
import os
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace

import msgspec
import psycopg

from neon_services.compute.jobs.copying.rows import columns_of
from neon_services.compute.jobs.copying.rules import digests
from neon_services.compute.jobs.history.commits import committed, ends_in
from neon_services.compute.jobs.history.comparison import Pages, compare
from neon_services.compute.jobs.history.difference import Difference
from neon_services.compute.jobs.history.listing import Files, Listing, files_of
from neon_services.compute.jobs.history.past import Objection, Past, PastNode
from neon_services.compute.jobs.history.undo import add_undo
from neon_services.compute.jobs.history.wal_reader import NoWal, WalReader
from neon_services.compute.node.node import ComputeOptions
from neon_services.compute.node.postgres_process import server_version
from neon_services.compute.sessions import column
from neon_services.compute.spec import ComputeSpec, parse_spec
from neon_services.ground.errors import NeonError
from neon_services.ground.process import notify_systemd
from neon_services.protocols.major_upgrade import OUTCOME_FILE, Outcome
from neon_services.protocols.row_history import REPORT_BYTES_MAX, REPORT_FILE, Moment, Order, Report, Stretch

log = logging.getLogger(__name__)

WAL_MAX_BYTES = 16 << 30
_SHOWN_BYTES = 4 << 20


class _Job:
    def __init__(self, options: ComputeOptions, spec: ComputeSpec, order: Order, stack: AsyncExitStack) -> None:
        self._options, self._order, self._stack = options, order, stack
        self._specs = {i: replace(parse_spec(source.spec), settings=spec.settings) for i, source in order.sources.items()}
        self._agent = os.environ.pop("NOTIFY_SOCKET", "")  # it would take the stop of one server for the end of the job
        self._numbers = itertools.count()

    def _progress(self, text: str) -> None:
        notify_systemd(f"STATUS={' '.join(text.split())}", may_drop=True, address=self._agent)

    def _wal(self, timeline: str) -> WalReader:
        major = server_version(self._options.pgbin) // 10000
        return WalReader(self._specs[timeline], self._order.sources[timeline].first_lsn, major, self._progress)

    def _start(self, moment: Moment, stack: AsyncExitStack) -> PastNode:
        self._progress("starting a compute of the past")
        node = PastNode(self._options, self._specs[moment.timeline], moment.lsn, next(self._numbers))
        stack.push_async_callback(node.end, "immediate")
        return node

    async def _open(self, *moments: Moment) -> list[Past]:
        nodes = [self._start(moment, self._stack) for moment in moments]
        opening = [asyncio.create_task(Past.open(node, self._order, self._stack)) for node in nodes]
        await asyncio.gather(*opening, return_exceptions=True)
        return [task.result() for task in opening]

    async def columns(self) -> Report:
        server = await self._start(self._order.after, self._stack).serving()
        async with await server.connect() as admin:
            databases = await column(admin, "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2")
        return Report(columns=digests([one for name in databases for one in await columns_of(server, name)]))

    async def transactions(self) -> Report:
        order, (stretch,) = self._order, self._order.stretches
        if (size := stretch.end - stretch.start) > WAL_MAX_BYTES:
            raise Objection(
                f"the period has {size >> 30} GB of WAL, and the limit is {WAL_MAX_BYTES >> 30}: choose a shorter one"
            )

        async def files_at(lsn: int) -> Files:
            async with AsyncExitStack() as stack:
                return await files_of(await Past.open(self._start(Moment(stretch.timeline, lsn), stack), order, stack))

        (last,) = await self._open(order.after)
        listing = Listing(order, await files_of(last), files_at)
        commits = committed(self._wal(stretch.timeline), last.database, stretch.start, stretch.end, with_blocks=False)
        return Report(await listing.largest(commits), notes=order.notes + listing.notes)

    async def _commit(self) -> Stretch:
        (rest,), wal = self._order.stretches, self._wal(self._order.before.timeline)
        async with aclosing(wal.read(wal.page_of(rest.start), rest.end)) as batches:
            async for batch in batches:
                ends = ends_in(batch, 0, wal.major)[1]
                if len(own := ends[(ends["lsn"] == rest.start) & (ends["xid"] == self._order.xid)]):
                    return Stretch(rest.timeline, rest.start, int(own["end_lsn"][0]))
                if batch.next_lsn > rest.start:
                    break
        raise Objection("this branch has no such transaction: take its ID from the list")

    async def transaction(self) -> Report:
        order, commit = self._order, await self._commit()
        moments = order.before, Moment(commit.timeline, commit.end), *[order.after] * (order.kind == "undo")
        before, after, *present = await self._open(*moments)
        differences, report = await self._compare(before, after, None, [commit], order.xid)
        if not differences and not report.notes:
            report.notes = [f"only database {order.database} was read: if the transaction ran in another, name that"]
        if present:
            self._progress("looking for conflicts")
            await add_undo(report, differences, present[0], order)
        return report

    undo = transaction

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
        return (await self._compare(before, after, fork, stretches, None))[1]

    async def _compare(
        self, before: Past, after: Past, fork: Past | None, stretches: list[Stretch], xid: int | None
    ) -> tuple[list[Difference], Report]:
        pages, room = Pages(), _SHOWN_BYTES
        pages.are_known = sum(stretch.end - stretch.start for stretch in stretches) <= WAL_MAX_BYTES
        try:
            for one in stretches if pages.are_known else ():
                await pages.add(committed(self._wal(one.timeline), after.database, one.start, one.end, xid, with_blocks=True))
        except NoWal as error:
            log.info("comparing whole tables: %s", error)
            pages.are_known = False
        differences, notes = await compare(before, after, fork, pages, self._order.tables, self._progress)
        for at, difference in enumerate(differences):
            difference.result.rows, size = await difference.rows(self._order.limit, room // (len(differences) - at))
            room -= size
        return differences, Report(tables=[one.result for one in differences if one.count], notes=notes)


async def run_history(options: ComputeOptions, spec: ComputeSpec, order: Order) -> int:
    """The exit code."""
    outcome = Outcome()
    try:
        async with AsyncExitStack() as stack:
            report = msgspec.json.encode(await getattr(_Job(options, spec, order, stack), order.kind)())
        if len(report) > REPORT_BYTES_MAX:
            raise Objection(f"the result has more than {REPORT_BYTES_MAX >> 20} MB: name fewer tables, or lower the limit")
        options.pgdata.with_name(REPORT_FILE).write_bytes(report)
    except (NeonError, OSError, psycopg.Error) as error:
        outcome = Outcome(str(error).strip() or type(error).__name__, isinstance(error, Objection))
    options.pgdata.with_name(OUTCOME_FILE).write_bytes(outcome.encode())
    return int(bool(outcome.problem))

"""Streams a source's WAL into the safekeepers of the timeline that its first copy has begun.

Invariants: WAL is taken only from a host with the source's system identifier, whose history is the one that the control log
records, and whose last WAL before our end equals ours. The slots are advanced only over WAL that a quorum has. The source never
waits for us longer than ``_STALL_S``, not even to shut down.
"""

import asyncio
import contextlib
import json
import logging
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from neon_services.compute.jobs.follow import hosts
from neon_services.compute.jobs.follow.choice import Choice, Keep, Leave, Situation, Stop, Stream, SwitchTimeline, Wait, choose
from neon_services.compute.jobs.follow.collation_versions import survey
from neon_services.compute.jobs.follow.follower import SYNC_PATIENCE_S, Follower
from neon_services.compute.jobs.follow.hosts import START_AGAIN, HostStatus
from neon_services.compute.jobs.follow.progress import Progress
from neon_services.compute.jobs.follow.shutdown import ShutdownWatch, cutover_warnings
from neon_services.compute.jobs.follow.wal_filter import Passed, WalFilter
from neon_services.compute.proposer_child import ProposerChild, ProposerFailed, ProposerProgram, config_of
from neon_services.compute.spec import ComputeSpec
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, XLOG_BLCKSZ, Lsn, format_lsn, segment_file_name, segment_number
from neon_services.protocols.follow import Order, Report
from neon_services.protocols.replication_stream import XLogData
from neon_services.source.replication import WalStream
from neon_services.source.sessions import SourceError, column, connect
from neon_services.wal.records import WalDecodeError

log = logging.getLogger(__name__)

_PROBE_S, _SEARCH_S, _STOPPED_PROBE_S = 5.0, 1.0, 0.2  # between probes: while streaming, without a stream, after a shutdown
_SURVEY_S = 300.0
_STALL_S, _SILENCE_S = 5.0, 20.0
_GATHER_S, _GATHER_BYTES = 0.02, 1 << 20  # each append costs three safekeepers a sync
_OVERLAP_BYTES = 128 << 10
_CAUGHT_UP_BYTES = 64 << 20
_WAL_IS_REMOVED = "58P01"
_IS_LARGE = """
SELECT 1 FROM pg_database
WHERE CASE WHEN oid = %s::oid AND has_database_privilege(oid, 'CONNECT') THEN pg_database_size(oid) > 2^30 END
"""


class _Unfit(NeonError):
    """This host cannot continue our WAL."""


class PhysicalFollower(Follower):
    """A follower by physical replication, which runs until its walproposer ends."""

    def __init__(self, order: Order, directory: Path, spec: ComputeSpec, pg_version: int, postgres: Path) -> None:
        super().__init__(order, directory)
        self._spec, self._pg_version, self._postgres = spec, pg_version, postgres
        self._end_lsn = Lsn(0)  # of the committed WAL
        self._progress, self._shutdown = Progress(), ShutdownWatch()
        self._unfit: dict[str, tuple[Lsn, str]] = {}  # by host: why, as long as our WAL ends there
        self._slot_lsns: dict[str, int] = {}
        self._probe_rounds = 0
        self._streams_from: HostStatus | None = None
        self._must_end_stream = False
        self._is_stalled = False
        self._changed, self._probe_now = asyncio.Condition(), asyncio.Event()
        self._cutover_asked_at = -math.inf
        self._warnings: list[str] | None = None

    def report(self) -> Report:
        self._report.lsn = self._end_lsn
        return self._progress.fill_in(self._report)

    async def run(self) -> None:
        self._proposer = ProposerChild(lambda _: None)
        work: list[asyncio.Future[Any]] = []
        try:
            self.say("starting", "it waits for a quorum of safekeepers")
            await self._proposer.start(ProposerProgram.to_execute(), self._write_proposer_config(), dict(os.environ))
            self._end_lsn = await self._proposer.ready()
            self._progress.arrived(self._end_lsn)
            work += asyncio.create_task(self._supervise()), asyncio.create_task(self._keep_surveying())
            await asyncio.wait([*work, self._proposer.ended], return_when=asyncio.FIRST_COMPLETED)
            if self._proposer.ended.done():
                raise ProposerFailed(str(self._proposer.reason))
            next(task for task in work if task.done()).result()
        finally:
            for task in work:
                task.cancel()
            await asyncio.gather(*work, return_exceptions=True)
            await self._proposer.kill()

    def _write_proposer_config(self) -> Path:
        token, path = self.directory / "token", self.directory / "walproposer.json"
        token.write_text(self._spec.storage_auth_token or "")
        config = config_of(self._spec, self._pg_version, Path()) | {"token_file": str(token), "positions_file": ""}
        path.write_text(json.dumps(config))
        return path

    # -- which host

    async def _supervise(self) -> None:
        """Probe the hosts, keep their slots, and keep a stream from the best one."""
        stream: asyncio.Task[None] | None = None
        try:
            while not self._report.is_final:
                end_lsn, began = self._end_lsn, time.monotonic()
                statuses = await hosts.probe_all(self.logins, self.order.slot)
                self._shutdown.note(statuses, began)
                self._probe_rounds += 1
                if stream is not None and stream.done():
                    stream = stream.result()
                lost = {status.host: why for status in statuses if (why := self._why_lost(status, end_lsn))}
                chosen = self._apply(choose(self._situation(), statuses, lost), began)
                if stream is None and chosen is not None:
                    stream = asyncio.create_task(self._stream(chosen))
                    stream.add_done_callback(lambda _: self._probe_now.set())
                await asyncio.gather(*(self._keep_slot(status, status.host in lost, end_lsn) for status in statuses))
                self._note_slots(statuses)
                await self._tell()
                await self._pause(stream)
        finally:
            if stream is not None:
                stream.cancel()
                await asyncio.gather(stream, return_exceptions=True)

    def _note_slots(self, statuses: list[HostStatus]) -> None:
        """Record how much WAL the slots retain.

        A stream survives a change of the password, but the sessions that advance the slot fail.
        """
        self._slot_lsns |= {status.host: status.slot_lsn for status in statuses if not status.problem}
        running = [status for status in statuses if status.reach == "up" and self._slot_lsns.get(status.host)]
        self._report.slot_bytes = max(
            [0, *((status.lsn or self._end_lsn) - self._slot_lsns[status.host] for status in running)]
        )
        streams_from = self._streams_from and self._streams_from.host
        for status in statuses:
            if status.problem and streams_from and (status.reach == "up" or status.host == streams_from):
                self.say(
                    "following", f"the slot on {status.host} cannot be advanced, and holds more and more WAL: {status.problem}"
                )

    async def _pause(self, stream: asyncio.Task[None] | None) -> None:
        if stream is not None:
            pause_s = _SEARCH_S if self._shutdown.has_seen_checkpoint else _PROBE_S
            if time.monotonic() < self._cutover_asked_at + _PROBE_S:  # a stopped source no longer tells its settings
                pause_s = _STOPPED_PROBE_S
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._probe_now.wait(), pause_s)
            self._probe_now.clear()
        if stream is None or stream.done():
            await asyncio.sleep(_STOPPED_PROBE_S if self._shutdown.has_seen_checkpoint else _SEARCH_S)

    def _why_lost(self, status: HostStatus, end_lsn: Lsn) -> str:
        """Return why waiting for this host would not help, or ""."""
        if status.problem or status.system_id != self.order.system_id:
            return ""
        at_lsn, reason = self._unfit.get(status.host, (0, ""))
        return reason if at_lsn == end_lsn else hosts.divergence(status, self.order.history, end_lsn)

    def _situation(self) -> Situation:
        has_shut_down = not self._shutdown.obstacle(None, self._progress.arrived_lsn)
        return Situation(self.order, self._pg_version, self._end_lsn, self._streams_from, has_shut_down, self._is_stalled)

    def _apply(self, choice: Choice, probed_at: float) -> HostStatus | None:
        """Carry out a choice, and return the host for a new stream, if any."""
        self._must_end_stream = not isinstance(choice, Keep)
        match choice:
            case Stream(status):
                self._progress.forget_source()
                self._note_status(status, probed_at)
                return status
            case Keep(status) | Leave(status):
                self._note_status(status, probed_at)
            case SwitchTimeline(status):
                self._report.new_history = status.history
                self.say("starting", f"it switches to the source's timeline {status.wal_timeline}")
            case Stop(reason, is_final):
                self.say("stopped", reason, is_final=is_final)
            case Wait(reason) if reason:
                self.say("waiting", reason)
        return None

    def _note_status(self, status: HostStatus, at: float) -> None:
        if not status.problem and (status.has_primary or not status.is_standby):
            self._progress.source_had(status.lsn, at)
            if not status.is_standby or len(self.logins) == 1:
                self._report.settings, self._report.logins = status.settings, status.logins
        if self._streams_from is not None and not status.problem:
            is_cut_off = status.is_standby and not status.has_primary
            self.say("following", f"the standby {status.host} receives no WAL from its primary" if is_cut_off else "")

    async def _keep_slot(self, status: HostStatus, is_lost: bool, end_lsn: Lsn) -> None:
        """Maintain our slot on a host.

        A slot that an operator has dropped to save the disk comes back only when we keep up again.
        """
        keeps_up = self._streams_from is not None and status.lsn - end_lsn < _CAUGHT_UP_BYTES
        if status.system_id != self.order.system_id or not (status.slot_lsn or (keeps_up and not is_lost)):
            return
        try:
            async with asyncio.timeout(_PROBE_S), connect(self.logins[status.host], "database") as session:
                if is_lost:
                    await hosts.drop_slot(session, self.order.slot)
                elif status.slot_lsn:
                    await hosts.advance_slot(session, self.order.slot, end_lsn)
                else:
                    await hosts.renew_slot(session, self.order.slot)
        except (SourceError, TimeoutError) as error:
            log.warning("the slot on %s: %s", status.host, str(error) or "no answer")
            if self._report.state == "following":
                self.say("following", f"cannot keep the slot on {status.host}: {str(error) or 'no answer'}")

    # -- the stream

    async def _stream(self, status: HostStatus) -> None:
        self._must_end_stream = False
        try:
            append = await self._stream_until_end(status)
        except (_Unfit, WalDecodeError) as error:
            reason = str(error) if isinstance(error, _Unfit) else f"the WAL of {status.host} is invalid: {error}. {START_AGAIN}"
            self._unfit[status.host], append = (self._end_lsn, reason), None
            self.say("stopped", reason)
        except SourceError as error:
            append = None
            if error.sqlstate == _WAL_IS_REMOVED:
                gone = (
                    f"{status.host} has removed the WAL at {format_lsn(self._end_lsn)}: the slot {self.order.slot} was dropped"
                )
                self._unfit[status.host] = self._end_lsn, f"{gone}, or has exceeded max_slot_wal_keep_size. {START_AGAIN}"
            self.say("waiting", str(error))
        finally:
            self._streams_from = None
        if append is not None:
            self._is_stalled = True
            self.say("waiting", "the safekeepers take no WAL; the source's slot keeps it meanwhile")
            try:
                await append
            finally:
                self._is_stalled = False
        await self._tell()

    async def _stream_until_end(self, status: HostStatus) -> "asyncio.Task[None] | None":
        """Stream from a host until the stream ends.

        Return the append if one has stalled, which continues after the source is disconnected.
        """
        # The overlap stays within one segment, because the slot keeps no earlier one.
        end_lsn, segment_end = self._end_lsn, (segment_number(self._end_lsn) + 1) * WAL_SEGMENT_SIZE
        start_lsn = Lsn(
            max(self.order.start_lsn, segment_end - WAL_SEGMENT_SIZE, end_lsn - end_lsn % XLOG_BLCKSZ - _OVERLAP_BYTES)
        )
        overlap, wal_filter = await self._read_ours(start_lsn, end_lsn), WalFilter(start_lsn, self._pg_version // 10000)
        async with connect(self.logins[status.host], "true") as session:
            stream, heard_at = WalStream(session), time.monotonic()
            # A new timeline's first segment begins with a copy of the old one's last.
            await stream.start(start_lsn, hosts.history_before(status.history, segment_end)[-1][0])
            self._streams_from, self._report.host = status, status.host
            self.say("following")
            while not (stream.has_ended or self._must_end_stream):
                messages = await stream.read(_SEARCH_S)
                heard_at = time.monotonic() if messages else heard_at
                if time.monotonic() - heard_at > _SILENCE_S:
                    raise SourceError(f"{status.host} has sent nothing for {_SILENCE_S:g} s")
                wal = _joined([message for message in messages if isinstance(message, XLogData)], wal_filter.received_lsn)
                passed = await self._without_large_copies(wal_filter.feed(wal), status.host)
                new = _without_overlap(passed, overlap, end_lsn, wal_filter.first_record_lsn or end_lsn, status.host)
                if new:
                    append = asyncio.create_task(self._append(new))
                    if not (await asyncio.wait([append], timeout=_STALL_S))[0]:
                        return append
                    append.result()
                    self._shutdown.wal_has_arrived(is_from_standby=status.is_standby and wal_filter.ends_with_shutdown)
                    if self._shutdown.has_seen_checkpoint:
                        self._probe_now.set()
                if passed.refusal:
                    self.say("stopped", passed.refusal, is_final=True)
                    break
                self._progress.arrived(max(wal_filter.received_lsn, self._end_lsn))
                stream.report(wal_filter.received_lsn, wants_reply=time.monotonic() - heard_at > _PROBE_S)
                await self._tell()
                if len(wal) < _GATHER_BYTES:
                    await asyncio.sleep(_GATHER_S)
        if stream.server_has_stopped and wal_filter.ends_with_shutdown and not status.is_standby:
            self._shutdown.primary_has_stopped()
        return None

    async def _without_large_copies(self, passed: Passed, host: str) -> Passed:
        """Cut the WAL off before a FILE_COPY of a large database.

        The pageserver, which other projects share, makes such a copy in its memory.
        """
        for lsn, template in (copy for copy in passed.file_copies if copy[0] >= self._end_lsn):
            async with connect(self.logins[host]) as session:
                if await column(session, _IS_LARGE, template):
                    cause = f"at {format_lsn(lsn)} the source has copied a database of over 1 GiB with STRATEGY FILE_COPY"
                    return passed.until(lsn, f"{cause}, which the WAL does not contain. {START_AGAIN}, and use WAL_LOG")
        return passed

    async def _append(self, wal: bytes) -> None:
        await self._proposer.append(self._end_lsn, wal, self.directory)
        self._end_lsn = Lsn(self._end_lsn + len(wal))

    async def _read_ours(self, start_lsn: Lsn, end_lsn: Lsn) -> bytes:
        if start_lsn == end_lsn:
            return b""
        path = self.directory / segment_file_name(segment_number(start_lsn))
        try:
            if error := (await self._proposer.fetch(start_lsn, end_lsn, self.directory))[0]:
                raise NeonError(f"cannot read the last WAL from the safekeepers: {error}")
            with path.open("rb") as file:
                return os.pread(file.fileno(), end_lsn - start_lsn, start_lsn % WAL_SEGMENT_SIZE)
        finally:
            path.unlink(missing_ok=True)

    async def _keep_surveying(self) -> None:
        """Survey the source periodically, because a cutover needs the result when the source has stopped."""
        while True:
            has_surveyed = await self._survey()
            await asyncio.sleep(_SURVEY_S if has_surveyed else _SEARCH_S)

    async def _survey(self) -> bool:
        if (status := self._streams_from) is None:
            return False
        try:
            self._report.survey = await survey(self._postgres, self.logins[status.host])
        except SourceError as error:
            log.warning("cannot look for unlogged tables and collations: %s", error)
        return True

    # -- questions

    async def answer(self, question: str) -> tuple[str, list[str]]:
        if question == "cutover":
            self._cutover_asked_at = time.monotonic()
            self._probe_now.set()
            known = self._probe_rounds  # the source may have started since the last round of probes
            await self._wait(lambda: self._probe_rounds > known and not self._obstacle())
            return self._obstacle() or ("" if self._probe_rounds > known else "the source's hosts are being checked"), []
        if question == "check":
            await self._sync()  # which reads the settings
            await self._survey()
            if (status := self._streams_from) is not None:
                self._warnings = await cutover_warnings(self.logins[status.host], self.order.slot)
            unknown = ["the source could not be asked for its slots and subscriptions"]
            standbys = ["all listed hosts must stop, so stop the standbys first"] if len(self.logins) > 1 else []
            return "", (unknown if self._warnings is None else self._warnings) + standbys
        return await self._sync(), []

    def _obstacle(self) -> str:
        if self._report.state == "stopped" or self._is_stalled:
            return self._report.message
        return self._shutdown.obstacle(self._streams_from, self._progress.arrived_lsn)

    async def _sync(self) -> str:
        if self._streams_from is None and not self._obstacle():
            self._progress.source_had(self._end_lsn, time.monotonic())
            return ""
        if self._streams_from is None:
            return self._report.message or "the stream is just being resumed"
        host, began = self._streams_from.host, time.monotonic()
        status = await hosts.probe(host, self.logins[host], self.order.slot)
        self._note_status(status, began)
        if status.problem or (status.is_standby and not status.has_primary):
            return status.problem or self._report.message
        await self._wait(lambda: self._progress.arrived_lsn >= status.lsn)
        behind = status.lsn - self._progress.arrived_lsn
        return f"{behind >> 10} KiB of its WAL have yet to arrive" if behind > 0 else ""

    async def _wait(self, condition: Callable[[], bool]) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_PATIENCE_S), self._changed:
                await self._changed.wait_for(condition)

    async def _tell(self) -> None:
        async with self._changed:
            self._changed.notify_all()


def _joined(messages: list[XLogData], lsn: int) -> bytes:
    for message in messages:
        if message.start_lsn != lsn:
            raise ProtocolViolation(f"the source sent WAL from {format_lsn(message.start_lsn)} instead of {format_lsn(lsn)}")
        lsn += len(message.data)
    return b"".join(message.data for message in messages)


def _without_overlap(passed: Passed, ours: bytes, end_lsn: Lsn, first_record_lsn: Lsn, host: str) -> bytes:
    """Return the WAL after ``end_lsn``.

    ``ours`` is the WAL before that LSN. Raises _Unfit if the source has other WAL there.
    """
    begin, end = max(passed.start_lsn, first_record_lsn), min(passed.start_lsn + len(passed.wal), end_lsn)
    ours_lsn = end_lsn - len(ours)
    if begin < end and passed.wal[begin - passed.start_lsn : end - passed.start_lsn] != ours[begin - ours_lsn : end - ours_lsn]:
        raise _Unfit(
            f"the history of {host} has diverged: its WAL before {format_lsn(end_lsn)} differs from what is here, as after "
            f"a restore from a snapshot. {START_AGAIN}"
        )
    return passed.wal[max(0, end_lsn - passed.start_lsn) :]

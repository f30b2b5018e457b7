"""Turns readings of running computes into a meter for each branch, and recent samples for each endpoint.

Invariant: the meters are saved together with how much of each run they include. So the next agent counts what a compute has
used in between, and nothing twice.
"""

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path

import msgspec

from neon_services.compute_agent.resources import CPU_PERIOD_US, Resources
from neon_services.compute_agent.sample_history import SLOT_S, SampleHistory
from neon_services.compute_agent.sizing import UNIT_MEMORY_BYTES
from neon_services.ground.durable import replace_durably
from neon_services.protocols.usage import METER_LIFE_S, Counters, Meter, Sample, Samples

log = logging.getLogger(__name__)

INTERVAL_S = 10
WINDOW_S = 3600


@dataclass(frozen=True, slots=True)
class Reading:
    """The measurements of one run of an endpoint at one moment."""

    project: str
    branch: str
    units: float
    started_at: float  #: identifies the run
    at: float
    resources: Resources
    figures: Mapping[str, int]  #: compute_ctl's; none when it has not answered


class _Saved(msgspec.Struct):
    meters: dict[str, Meter] = {}
    runs: dict[str, tuple[float, Counters]] = {}  # by endpoint: the start, and what is counted


def _increase(before: Reading, now: Reading, name: str) -> int | None:
    if name not in now.figures or name not in before.figures or now.figures[name] < before.figures[name]:
        return None  # statistics can be reset
    return now.figures[name] - before.figures[name]


def _ratio(before: Reading, now: Reading, *names: str) -> float | None:
    hits, misses = (_increase(before, now, name) for name in names)
    return None if hits is None or misses is None or not hits + misses else round(hits / (hits + misses), 4)


def _is_held_back(before: Reading, now: Reading) -> bool:
    """Return whether the endpoint has reached its CPU limit in most periods, although the host had a whole core idle."""
    seconds, old, new = now.at - before.at, before.resources, now.resources
    throttled_s = (new.throttled_periods - old.throttled_periods) * CPU_PERIOD_US / 1e6
    return bool(old.host_idle_s) and 2 * throttled_s > seconds and new.host_idle_s - old.host_idle_s >= seconds


def _sample(before: Reading, now: Reading) -> Sample:
    cores = None
    if now.resources.cpu_s is not None and before.resources.cpu_s is not None and now.at > before.at:
        cores = round(max(0, now.resources.cpu_s - before.resources.cpu_s) / (now.at - before.at), 3)
    ratio, local = _ratio(before, now, "buffer_hits", "buffer_reads"), _ratio(before, now, "cache_hits", "cache_misses")
    cache = local, now.figures.get("working_set_bytes"), now.figures.get("cache_limit_bytes")
    lag = now.figures.get("replica_lag_bytes", now.figures.get("pageserver_lag_bytes"))
    limits = now.units, int(now.units * UNIT_MEMORY_BYTES), now.figures.get("max_connections")
    rows, deadlocks = _increase(before, now, "rows"), _increase(before, now, "deadlocks")
    rate = None if rows is None or now.at <= before.at else round(rows / (now.at - before.at), 2)
    recent = *cache, rate, deadlocks, now.figures.get("size_bytes")
    sample = Sample(now.at, cores, now.resources.memory_bytes, now.figures.get("connections"), ratio, lag, *limits, *recent)
    sample.held_back = _is_held_back(before, now)
    return sample


class Metering:
    """The meters and recent samples of one host."""

    def __init__(self, path: Path) -> None:
        """Load the saved meters. Raises OSError."""
        self._path = path
        self._saved = _Saved()
        try:
            if path.exists():
                self._saved = msgspec.json.decode(path.read_bytes(), type=_Saved)
        except ValueError as error:
            log.error("%s is corrupt, so usage that no control plane has read is lost: %s", path, error)
        self._written = msgspec.json.encode(self._saved)
        self._saving = asyncio.Lock()
        self._meter_ids = {(meter.project, meter.branch): i for i, meter in self.meters.items()}
        self._recent: dict[str, tuple[Reading, deque[Sample]]] = {}
        self._history = SampleHistory(path.with_name("_metrics"))
        self._unsaved: list[tuple[str, Sample]] = []
        self._expired_at = 0.0

    @property
    def meters(self) -> dict[str, Meter]:
        """Return the meters by ID."""
        return self._saved.meters

    def count(self, endpoint_id: str, reading: Reading) -> None:
        """Add what the run has used since its last reading."""
        started_at, counted = self._saved.runs.get(endpoint_id, (0, Counters()))
        if started_at != reading.started_at:
            counted = Counters()
        sent = reading.figures.get("sent_bytes", 0)
        total = Counters(active_s=reading.at - reading.started_at, cpu_s=reading.resources.cpu_s or 0, sent_bytes=sent)
        self._saved.runs[endpoint_id] = reading.started_at, total.at_least(counted)
        used = total.beyond(counted)
        used = used.plus(Counters(unit_s=used.active_s * reading.units))
        meter_id = self._meter_ids.setdefault((reading.project, reading.branch), secrets.token_hex(8))
        before = self.meters[meter_id].counters if meter_id in self.meters else Counters()
        self.meters[meter_id] = Meter(reading.project, reading.branch, before.plus(used), reading.at)

    def add_sample(self, endpoint_id: str, reading: Reading) -> None:
        """Record a sample. Call this every ``INTERVAL_S`` while the endpoint runs."""
        before, samples = self._recent.get(endpoint_id) or (None, deque[Sample](maxlen=WINDOW_S // INTERVAL_S))
        if before is None or before.started_at != reading.started_at:
            before = replace(reading, at=reading.started_at, resources=Resources(cpu_s=0), figures={})
        samples.append(_sample(before, reading))
        self._recent[endpoint_id] = reading, samples
        self._unsaved.append((endpoint_id, samples[-1]))

    def samples(self, endpoint_id: str, now: float) -> Samples:
        """Return the endpoint's samples of the last ``WINDOW_S``."""
        kept = self._recent[endpoint_id][1] if endpoint_id in self._recent else ()
        return Samples(INTERVAL_S, [sample for sample in kept if sample.time > now - WINDOW_S])

    def held_back(self, now: float) -> list[str]:
        """Return the endpoints that their CPU limit has held back for half a minute of the last five."""
        return [
            endpoint_id
            for endpoint_id, (_, samples) in self._recent.items()
            if sum(one.held_back for one in takewhile(lambda one: one.time > now - 300, reversed(samples))) * INTERVAL_S >= 30
        ]

    async def history(self, endpoint_id: str, since: float) -> Samples:
        """Return the saved samples, merged into longer intervals. Raises OSError."""
        async with self._saving:
            return Samples(SLOT_S, await asyncio.to_thread(self._history.read, endpoint_id, since))

    def delete_samples(self, endpoint_id: str) -> None:
        """Delete the samples of a deleted endpoint. Raises OSError."""
        self._unsaved = [entry for entry in self._unsaved if entry[0] != endpoint_id]
        self._history.delete(endpoint_id)

    def prune(self, running: Set[str], now: float) -> None:
        """Drop ended runs, and old meters and samples."""
        self._saved.runs = {i: run for i, run in self._saved.runs.items() if i in running}
        self._saved.meters = {i: meter for i, meter in self.meters.items() if meter.changed_at > now - METER_LIFE_S}
        self._meter_ids = {branch: i for branch, i in self._meter_ids.items() if i in self.meters}
        self._recent = {i: recent for i, recent in self._recent.items() if recent[0].at > now - WINDOW_S}

    async def save(self) -> None:
        """Write the meters if they have changed, and the new samples. On a full disk, metering continues in memory."""
        async with self._saving:
            if (content := msgspec.json.encode(self._saved)) != self._written:
                try:
                    await asyncio.to_thread(replace_durably, self._path, content)
                    self._written = content
                except OSError as error:
                    log.warning("cannot save the usage of endpoints: %s", error)
            samples, self._unsaved = self._unsaved, []
            try:
                if (now := time.time()) > self._expired_at + WINDOW_S:
                    self._expired_at = now
                    await asyncio.to_thread(self._history.expire, now)
                await asyncio.to_thread(self._history.add, samples)
            except OSError as error:
                log.warning("cannot save the metrics of endpoints, so their history gets a gap: %s", error)

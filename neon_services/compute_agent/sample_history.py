"""A week of each endpoint's metrics, in one file of fixed size per endpoint.

The file is a ring with a slot for every five minutes, so it needs neither memory nor compaction. It is not synced: a slot that
a power loss has torn fails its checksum, and counts as empty.
"""

import math
import os
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from neon_services.protocols.usage import HISTORY_HOURS, Sample

SLOT_S = 300
KEPT_S = HISTORY_HOURS * 3600
_SLOTS = KEPT_S // SLOT_S
# These two tuples are the format of the file. A mean would hide that a limit was reached, so most figures keep their peak.
_MEANS = ("cpu_cores", "cache_hit_ratio")
_PEAKS = ("memory_bytes", "connections", "lag_bytes", "cpu_limit_cores", "memory_limit_bytes", "connections_limit")
_VALUES = struct.Struct(f"<{1 + 2 * len(_MEANS) + len(_PEAKS)}d")
_SLOT_BYTES = _VALUES.size + 4

_Slot = dict[str, float]  # NaN is a peak that is unknown
_EMPTY: _Slot = {"time": 0.0} | {f"{name}_{part}": 0.0 for name in _MEANS for part in ("sum", "count")}
_EMPTY |= dict.fromkeys(_PEAKS, math.nan)


def _encode(slot: _Slot) -> bytes:
    values = _VALUES.pack(*(slot[name] for name in _EMPTY))
    return values + zlib.crc32(values).to_bytes(4)


def _decode(content: bytes) -> _Slot:
    values, checksum = content[: _VALUES.size], content[_VALUES.size :]
    if zlib.crc32(values).to_bytes(4) != checksum:
        return _EMPTY
    return dict(zip(_EMPTY, _VALUES.unpack(values), strict=True))


def _merged(slot: _Slot, sample: Sample) -> _Slot:
    slot = (slot if slot["time"] // SLOT_S == sample.time // SLOT_S else _EMPTY) | {"time": sample.time}
    for name in _MEANS:
        if (value := getattr(sample, name)) is not None:
            slot[f"{name}_sum"] += value
            slot[f"{name}_count"] += 1
    for name in _PEAKS:
        if (value := getattr(sample, name)) is not None and (math.isnan(slot[name]) or value > slot[name]):
            slot[name] = value
    return slot


def _summary(slot: _Slot) -> Sample:
    means = {name: round(slot[f"{name}_sum"] / count, 4) if (count := slot[f"{name}_count"]) else None for name in _MEANS}
    peaks = {name: None if math.isnan(slot[name]) else slot[name] for name in _PEAKS}
    return msgspec.convert({"time": slot["time"]} | means | peaks, Sample, strict=False)


class SampleHistory:
    """The files of one host. Its methods block."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def add(self, samples: Iterable[tuple[str, Sample]]) -> None:
        """Merge each sample into its slot in the file of its endpoint. Raises OSError."""
        for endpoint_id, sample in samples:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            offset = int(sample.time // SLOT_S) % _SLOTS * _SLOT_BYTES
            descriptor = os.open(self._directory / endpoint_id, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                os.pwrite(descriptor, _encode(_merged(_decode(os.pread(descriptor, _SLOT_BYTES, offset)), sample)), offset)
            finally:
                os.close(descriptor)

    def read(self, endpoint_id: str, since: float) -> list[Sample]:
        """Return one sample for each slot in which the endpoint ran, oldest first. Raises OSError."""
        try:
            content = (self._directory / endpoint_id).read_bytes()
        except FileNotFoundError:
            return []
        slots = (_decode(content[offset : offset + _SLOT_BYTES]) for offset in range(0, len(content), _SLOT_BYTES))
        return sorted((_summary(slot) for slot in slots if slot["time"] > max(since, 0)), key=lambda sample: sample.time)

    def delete(self, endpoint_id: str) -> None:
        """Delete the endpoint's file of samples. Raises OSError."""
        (self._directory / endpoint_id).unlink(missing_ok=True)

    def expire(self, now: float) -> None:
        """Delete the files of endpoints that have not run for a week. Raises OSError."""
        for path in self._directory.glob("*"):
            if path.stat().st_mtime < now - KEPT_S:
                path.unlink(missing_ok=True)

"""The C structures of the lanes (neon_native/lane) and its functions, as Python sees them.

Invariant: both sides mean the same. The compiler checks each field (tests/unit/test_c_declarations.py), and a library that
tells other sizes of its structures is refused.
"""

import ctypes
import functools
from ctypes import c_int, c_int64, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any

from neon_services.ground.errors import ConfigError
from neon_services.ground.libraries import declare, load_native, signatures

MAX_MEMBERS = 16
#: Offsets and sizes of what the C side calls by the same names.
APPEND_ANSWER_BYTES = 58
APPEND_WRITES = 1024
STANDBY_BYTES = 24
_MESSAGE_BYTES = 50 + 128 * 1024 + 2
_STATUS_BYTES = 39


class CLane(ctypes.Structure):
    """``Lane`` of lane.h."""

    _fields_ = [
        ("readable", ctypes.c_void_p),
        ("due", ctypes.c_void_p),
        ("loop", ctypes.c_void_p),
        ("buffer", ctypes.c_void_p),
        ("size", ctypes.c_uint64),
        ("filled", ctypes.c_uint64),
        ("due_ns", ctypes.c_int64),
        ("received", ctypes.c_uint64),
        ("sent", ctypes.c_uint64),
        ("fd", ctypes.c_int32),
        ("granted", ctypes.c_uint32),
        ("touched", ctypes.c_uint32),
        ("needs_python", ctypes.c_uint32),
        ("leftover", ctypes.c_uint32),
        ("syncs", ctypes.c_uint32),
    ]


class CAppendLane(ctypes.Structure):
    """``AppendLane`` of append_lane.h."""

    _fields_ = [
        ("lane", CLane),
        ("writer", ctypes.c_void_p),
        ("scanner", ctypes.c_void_p),
        ("term", ctypes.c_uint64),
        ("segment_lsn", ctypes.c_uint64),
        ("plain_end", ctypes.c_uint64),
        ("write_lsn", ctypes.c_uint64),
        ("flush_lsn", ctypes.c_uint64),
        ("timeline_start_lsn", ctypes.c_uint64),
        ("commit_lsn", ctypes.c_uint64),
        ("truncate_lsn", ctypes.c_uint64),
        ("notify_ns", ctypes.c_int64),
        ("notified_ns", ctypes.c_int64),
        ("early_bytes", ctypes.c_uint64),
        ("appends", ctypes.c_uint64),
        ("generation", ctypes.c_uint32),
        ("file", ctypes.c_int32),
        ("flags", ctypes.c_int32),
        ("error", ctypes.c_int32),
        ("unsent", ctypes.c_uint32),
        ("writes", ctypes.c_uint32),
        ("sizes", ctypes.c_uint64 * APPEND_WRITES),
        ("took_ns", ctypes.c_int64 * APPEND_WRITES),
        ("answer", ctypes.c_uint8 * APPEND_ANSWER_BYTES),
    ]


class CProposerMember(ctypes.Structure):
    """``ProposerMember`` of proposer_lane.h."""

    _fields_ = [
        ("lane", CLane),
        ("proposer", ctypes.c_void_p),
        ("sent_lsn", ctypes.c_uint64),
        ("flush_lsn", ctypes.c_uint64),
        ("told_commit_lsn", ctypes.c_uint64),
        ("persisted_commit_lsn", ctypes.c_uint64),
        ("last_sent_ns", ctypes.c_int64),
        ("window_bytes", ctypes.c_uint64),
        ("timed_lsn", ctypes.c_uint64),
        ("timed_at_s", ctypes.c_double),
        ("slow_s", ctypes.c_double),
        ("slot", ctypes.c_uint32),
        ("voter", ctypes.c_uint32),
        ("mode", ctypes.c_uint32),
        ("active", ctypes.c_uint32),
        ("awaiting", ctypes.c_uint32),
        ("heard", ctypes.c_uint32),
        ("unsent", ctypes.c_uint32),
        ("message_bytes", ctypes.c_uint32),
        ("standby", ctypes.c_uint8 * STANDBY_BYTES),
        ("message", ctypes.c_uint8 * _MESSAGE_BYTES),
    ]


class CProposerLane(ctypes.Structure):
    """``ProposerLane`` of proposer_lane.h."""

    _fields_ = [
        ("lane", CLane),
        ("ring", ctypes.c_void_p),
        ("ring_size", ctypes.c_uint64),
        ("ring_start", ctypes.c_uint64),
        ("ring_end", ctypes.c_uint64),
        ("room_bytes", ctypes.c_uint64),
        ("term", ctypes.c_uint64),
        ("term_start_lsn", ctypes.c_uint64),
        ("commit_lsn", ctypes.c_uint64),
        ("truncate_lsn", ctypes.c_uint64),
        ("statuses", ctypes.c_uint64),
        ("applied_lsn", ctypes.c_uint64),
        ("postgres_epoch_us", ctypes.c_int64),
        ("broadcast_ns", ctypes.c_int64),
        ("broadcast_due_ns", ctypes.c_int64),
        ("commit_moved_ns", ctypes.c_int64),
        ("generation", ctypes.c_uint32),
        ("members", ctypes.c_uint32),
        ("voters", ctypes.c_uint32 * 2),
        ("pump", ctypes.c_uint32),
        ("status_due", ctypes.c_uint32),
        ("broadcast_due", ctypes.c_uint32),
        ("paused", ctypes.c_uint32),
        ("unsent", ctypes.c_uint32),
        ("status", ctypes.c_uint8 * _STATUS_BYTES),
        ("pad", ctypes.c_uint8),
        ("member", ctypes.c_void_p * MAX_MEMBERS),
    ]


#: Writes all pieces durably at the offset: (fd, pieces, count, offset, flags) -> 0 or an errno.
WRITER = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_void_p, ctypes.c_int, ctypes.c_int64, ctypes.c_int)

_FUNCTIONS = signatures(
    lane_layout=(c_void_p,),
    lane_loop_new=(c_void_p, c_int),
    lane_loop_free=(None, c_void_p),
    lane_loop_watch=(c_int, c_void_p, c_int, c_uint32),
    lane_loop_attach=(c_int, c_void_p, c_void_p),
    lane_loop_detach=(None, c_void_p, c_void_p),
    lane_loop_wait=(c_int, c_void_p, c_int64, c_void_p, c_int),
    lane_loop_touched=(c_int, c_void_p, c_void_p, c_int),
    append_lane_take=(c_size_t, c_void_p, c_void_p, c_size_t),
    proposer_lane_take_wal=(c_size_t, c_void_p, c_void_p, c_size_t),
    proposer_lane_take_answers=(c_size_t, c_void_p, c_void_p, c_size_t),
    proposer_lane_arm=(None, c_void_p, c_int64),
    proposer_lane_quorum_lsn=(c_uint64, c_void_p),
)


def library() -> ctypes.CDLL:
    """The compiled lanes. Raises ConfigError when there are none, or when they are of another version of these services."""
    return bind(load_native())


def why_unavailable() -> str:
    """Return why this installation lacks the lanes, or an empty string if it has them.

    Without their library, the WAL scanner falls back to Python too.
    """
    try:
        library()
    except ConfigError as error:
        return str(error)
    return ""


@functools.cache
def bind(lib: ctypes.CDLL) -> ctypes.CDLL:
    """Check that this library fits, and say what its functions take. Raises ConfigError."""
    mirrored = [ctypes.sizeof(kind) for kind in (CLane, CAppendLane, CProposerMember, CProposerLane)]
    if list((ctypes.c_uint32 * 4).from_address(declare(lib, _FUNCTIONS).lane_layout())) != mirrored:
        raise ConfigError(f"{lib._name} is of another version than these services: build or install it again")
    return lib


def function_address(function: Any) -> int:
    """The address of a C function, for a structure."""
    address = ctypes.cast(function, ctypes.c_void_p).value
    assert address is not None
    return address

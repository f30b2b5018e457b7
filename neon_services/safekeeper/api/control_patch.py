"""Changing single fields of a control file, given in the JSON form that it is shown in: for repairs by operators.

Invariant: what is not named keeps its exact value, and a value of another type or out of range changes nothing.
"""

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

from msgspec import Meta, Struct

from neon_services.consensus.term_history import check
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.ground.validation import U32, U64, LsnText, convert
from neon_services.protocols.safekeeper_messages import MAX_TERM_HISTORY, MembershipConfiguration, TermLsn
from neon_services.safekeeper.log.control_file import UPLOAD_STATES, ControlFile, PartialSegment

_EPOCH, _LAST_YEAR = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
LSN_FIELDS = (
    "timeline_start_lsn",
    "local_start_lsn",
    "commit_lsn",
    "backup_lsn",
    "peer_horizon_lsn",
    "remote_consistent_lsn",
)


class _TermLsn(Struct):
    term: U64
    lsn: LsnText


class _AcceptorState(Struct):
    term: U64
    term_history: Annotated[list[_TermLsn], Meta(max_length=MAX_TERM_HISTORY)]


class _Server(Struct):
    pg_version: U32
    system_id: U64
    wal_seg_size: int


class _Segment(Struct):
    status: str
    name: str
    commit_lsn: LsnText
    flush_lsn: LsnText
    term: U64


class _PartialBackup(Struct):
    segments: Annotated[list[_Segment], Meta(max_length=MAX_TERM_HISTORY)]


def _as(value: Any, kind: Any) -> Any:
    return convert(value, kind, error=ValueError)


def _acceptor_state(control: ControlFile, value: Any) -> ControlFile:
    state = _as(value, _AcceptorState)
    history = tuple(TermLsn(int(entry.term), Lsn(int(entry.lsn))) for entry in state.term_history)
    check(history)
    if history and history[-1].term > state.term:
        raise ValueError(f"term {state.term} is below the last term of the history, {history[-1].term}")
    return _acceptor(control, term=int(state.term), term_history=history)


def _server(control: ControlFile, value: Any) -> ControlFile:
    server = _as(value, _Server)
    if server.wal_seg_size != control.acceptor.wal_seg_size:
        raise ValueError(f"wal_seg_size cannot be changed: the segments on disk have {control.acceptor.wal_seg_size} bytes")
    return _acceptor(control, pg_version=server.pg_version, system_id=int(server.system_id))


def _proposer_uuid(control: ControlFile, value: Any) -> ControlFile:
    if len(_as(value, str)) != 32:
        raise ValueError("must be 32 hexadecimal digits")
    return _acceptor(control, proposer_uuid=bytes.fromhex(value))


def _partial_backup(control: ControlFile, value: Any) -> ControlFile:
    parts = []
    for entry in _as(value, _PartialBackup).segments:
        if entry.status not in UPLOAD_STATES or not entry.name.isprintable():
            raise ValueError(f"{entry!r} is not a partial segment")
        parts.append(
            PartialSegment(UPLOAD_STATES.index(entry.status), entry.name, entry.commit_lsn, entry.flush_lsn, entry.term)
        )
    return replace(control, partial_backup=tuple(parts))


def _eviction_state(control: ControlFile, value: Any) -> ControlFile:
    if value == "Present":
        return replace(control, offloaded_flush_lsn=None)
    if not isinstance(value, dict) or "Offloaded" not in value:
        raise ValueError('must be "Present", or an object with Offloaded')
    return replace(control, offloaded_flush_lsn=_as(value["Offloaded"], LsnText))


def _creation_ts(control: ControlFile, value: Any) -> ControlFile:
    created = datetime.fromisoformat(value) if isinstance(value, str) else None
    if created is None or created.tzinfo is None or not _EPOCH <= created < _LAST_YEAR:
        raise ValueError(f"{value!r} is not a time like 2026-01-31T12:00:00Z")
    return replace(control, creation_ts_ns=(created - _EPOCH) // timedelta(microseconds=1) * 1000)


def _acceptor(control: ControlFile, **changes: Any) -> ControlFile:
    return replace(control, acceptor=replace(control.acceptor, **changes))


_SETTERS: dict[str, Callable[[ControlFile, Any], ControlFile]] = {
    "mconf": lambda control, value: _acceptor(control, mconf=MembershipConfiguration.from_json(value)),
    "acceptor_state": _acceptor_state,
    "server": _server,
    "proposer_uuid": _proposer_uuid,
    "partial_backup": _partial_backup,
    "eviction_state": _eviction_state,
    "creation_ts": _creation_ts,
}


def patched(control: ControlFile, updates: dict[str, Any], apply_fields: list[str]) -> ControlFile:
    """The control file with the named fields as in ``updates``. Raises ValueError that names the field."""
    for name in apply_fields:
        if name not in updates:
            raise ValueError(f"apply_fields: {name!r} is not in updates")
        try:
            if name in LSN_FIELDS:
                control = _acceptor(control, **{name: int(_as(updates[name], LsnText))})
            elif name in _SETTERS:
                control = _SETTERS[name](control, updates[name])
            elif name in ("tenant_id", "timeline_id"):
                raise ValueError("cannot be changed: it names the directory")
            else:
                raise ValueError(f"no field of a control file; those are {', '.join(sorted({*LSN_FIELDS, *_SETTERS}))}")
        except (ValueError, CorruptionError) as error:
            raise ValueError(f"updates.{name}: {error}") from error
    return control

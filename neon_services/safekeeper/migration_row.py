"""The row of one timeline's membership as a JSON file, for operators without a storage controller.

```json
{"tenant_id": "...", "timeline_id": "...", "generation": 1, "sk_set": [1, 2, 3], "new_sk_set": null, "pending_exclude": [],
 "safekeepers": [{"id": 1, "host": "10.0.0.1", "pg_port": 5454, "http_url": "http://10.0.0.1:7676"}, ...]}
```

Invariant: the file is replaced whole and durably, by one process at a time (a lock file beside it), and only if it still says
what that process read before.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct

from neon_services.consensus.migration import Members, Row
from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.net import parse_endpoint
from neon_services.ground.validation import U64, Name, Port, convert, read_json
from neon_services.protocols.safekeeper_messages import MembershipConfiguration, SafekeeperId

MAX_FILE_BYTES = 1024 * 1024


class _Safekeeper(Struct):
    id: U64
    host: Name
    pg_port: Port
    http_url: str


class _Document(Struct):
    tenant_id: str
    timeline_id: str
    safekeepers: Annotated[list[_Safekeeper], Meta(min_length=1)]
    generation: Annotated[int, Meta(ge=0, lt=(1 << 32) - 2)]
    sk_set: Annotated[list[int], Meta(min_length=1)]
    new_sk_set: Annotated[list[int], Meta(min_length=1)] | None = None
    pending_exclude: list[int] = []


@dataclass(frozen=True, slots=True)
class Address:
    """A safekeeper's addresses for proposers and for HTTP."""

    member: SafekeeperId
    http_url: str


class RowFile:
    """The file. All methods raise ConfigError that names the file and the field."""

    def __init__(self, path: Path) -> None:
        self._path = path
        document = self._read()
        self.ttid = self._ttid(document)
        self.addresses = self._addresses(document)
        self.row = self._row(document)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other processes from changing the row."""
        descriptor = os.open(self._path.with_name(self._path.name + ".lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.row = self._row(self._read())
            yield
        except BlockingIOError:
            raise ConfigError(f"{self._path} is in use by another process that changes the membership: wait for it") from None
        finally:
            os.close(descriptor)

    def compare_and_set(self, expected: Row, row: Row) -> bool:
        """Store the row if the file still says ``expected``. Raises OSError as well."""
        document = read_json(self._path, MAX_FILE_BYTES)  # with the fields that only the operator knows
        if self._row(convert(document, _Document, str(self._path))) != expected:
            return False
        new = row.mconf.new_members
        document["generation"] = row.mconf.generation
        document["sk_set"] = _ids(row.mconf.members)
        document["new_sk_set"] = None if new is None else _ids(new)
        document["pending_exclude"] = _ids(row.pending_exclude)
        replace_durably(self._path, json.dumps(document, indent=2).encode() + b"\n")
        self.row = row
        return True

    def members(self, ids: list[int], what: str) -> Members:
        """The safekeepers with these ids."""
        if len(set(ids)) != len(ids):
            raise self._error(what, f"names a safekeeper twice: {ids}")
        for node_id in ids:
            if node_id not in self.addresses:
                known = ", ".join(map(str, sorted(self.addresses)))
                raise self._error(what, f"safekeeper {node_id} is not listed under 'safekeepers' (those are {known})")
        return tuple(self.addresses[node_id].member for node_id in ids)

    # -- reading

    def _error(self, field: str, text: str) -> ConfigError:
        return ConfigError(f"{self._path}: {field}: {text}")

    def _read(self) -> _Document:
        return convert(read_json(self._path, MAX_FILE_BYTES), _Document, str(self._path))

    def _ttid(self, document: _Document) -> TenantTimelineId:
        try:
            return TenantTimelineId(TenantId.parse(document.tenant_id), TimelineId.parse(document.timeline_id))
        except ValueError as error:
            raise self._error("tenant_id, timeline_id", str(error)) from error

    def _addresses(self, document: _Document) -> dict[int, Address]:
        found: dict[int, Address] = {}
        for entry in document.safekeepers:
            if entry.id in found:
                raise self._error("safekeepers", f"safekeeper {entry.id} is listed twice")
            parse_endpoint(entry.http_url, what=f"{self._path}: http_url of safekeeper {entry.id}")
            found[int(entry.id)] = Address(SafekeeperId(int(entry.id), entry.host, entry.pg_port), entry.http_url)
        if len({address.http_url for address in found.values()}) != len(found):
            raise self._error("safekeepers", "two safekeepers have the same http_url")
        return found

    def _row(self, document: _Document) -> Row:
        members, new = self.members(document.sk_set, "sk_set"), document.new_sk_set
        mconf = MembershipConfiguration(document.generation, members, None if new is None else self.members(new, "new_sk_set"))
        return Row(mconf, tuple(sorted(self.members(document.pending_exclude, "pending_exclude"))))


def _ids(members: Members) -> list[int]:
    return [member.node_id for member in members]

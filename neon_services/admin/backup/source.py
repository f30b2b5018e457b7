"""Reads a branch from its safekeepers and its pageserver, never from a compute or from the cluster's bucket."""

import math
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, TypeVar

from neon_services.admin.backup.catalog import Base
from neon_services.admin.client import Client, RequestFailed
from neon_services.admin.cluster import Node, Tenant, Timeline, ask_all
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.signing import Scope
from neon_services.protocols.node_status import PAGESERVER, SAFEKEEPER
from neon_services.wal.control_data import ControlFile

T = TypeVar("T")

_CONTROL_FILE_KEY = "03".ljust(36, "0")
_WAL_TIMEOUT_S, _BASE_TIMEOUT_S = 60.0, 600.0  # of silence


class HistoryLost(NeonError):
    """The timeline does not continue the stored WAL."""


@dataclass(frozen=True)
class _Member:
    node: Node
    start_lsn: Lsn
    commit_lsn: Lsn
    log: tuple[int, Lsn]  #: term and LSN of its end

    @classmethod
    def of(cls, node: Node, status: dict[str, Any]) -> "_Member":
        log = (status["acceptor_state"]["epoch"], parse_lsn(status["flush_lsn"]))
        return cls(node, parse_lsn(status["timeline_start_lsn"]), parse_lsn(status["commit_lsn"]), log)


def _path(tenant: Tenant, timeline: Timeline) -> str:
    return f"/v1/tenant/{tenant.id}/timeline/{timeline.id}"


class WalSource:
    """A timeline as its safekeepers have it at one moment. Every call may raise NeonError."""

    def __init__(self, client: Client, nodes: list[Node], tenant: Tenant, timeline: Timeline) -> None:
        self._client, self._path = client, _path(tenant, timeline)
        self.asked_s = time.time()
        asked = [node for node in nodes if node.kind == SAFEKEEPER and node.id in timeline.safekeepers]
        answers = ask_all(asked, lambda node: client.call(Scope.SAFEKEEPER_DATA, "GET", node.http, self._path, timeout_s=10))
        members = [_Member.of(node, answer) for node, answer in answers.items() if isinstance(answer, dict)]
        if len(members) <= len(timeline.safekeepers) // 2:  # a minority may lack commits, and its history may be obsolete
            failures = "; ".join(f"{node}: {answer}" for node, answer in answers.items() if isinstance(answer, RequestFailed))
            raise NeonError(f"only {len(members)} of {len(timeline.safekeepers)} safekeepers answer: {failures}")
        self._members = sorted(members, key=lambda member: (member.log, member.commit_lsn), reverse=True)
        self._newest = self._members[0]  # of a majority, so it has every commit, even if a restart lowered its commit_lsn
        self.start_lsn = self._newest.start_lsn
        self.commit_lsn = max(self.start_lsn, *(member.commit_lsn for member in members))
        self.flush_lsn = self._newest.log[1]  #: clients may have been told of commits up to here

    def check_history(self, from_lsn: Lsn, until_lsn: Lsn, sha256: str) -> None:
        """Raise HistoryLost unless the timeline has WAL with this digest."""
        newest = self._newest
        if newest.log[1] < until_lsn:
            raise HistoryLost(f"the timeline now ends at {format_lsn(newest.log[1])}, before the backup")
        members = [member for member in self._members if member is newest or member.commit_lsn >= until_lsn]
        path = self._range("digest", from_lsn, until_lsn)
        found = self._first(members, 404, lambda node: self._client.call(Scope.SAFEKEEPER_DATA, "GET", node.http, path))
        if found["sha256"] != sha256:
            raise HistoryLost(f"the timeline now has other WAL before {format_lsn(until_lsn)}")

    def read(self, from_lsn: Lsn, until_lsn: Lsn) -> bytes:
        """Read committed WAL within one segment. Raises HistoryLost if it is no longer retained."""
        members = [member for member in self._members if member.commit_lsn >= until_lsn]
        path = self._range("wal", from_lsn, until_lsn)
        return self._first(
            members, 410, lambda node: b"".join(self._client.stream(Scope.SAFEKEEPER_DATA, node.http, path, _WAL_TIMEOUT_S))
        )

    def _range(self, what: str, from_lsn: Lsn, until_lsn: Lsn) -> str:
        return f"{self._path}/{what}?from_lsn={format_lsn(from_lsn)}&until_lsn={format_lsn(until_lsn)}"

    def _first(self, members: list[_Member], not_kept_status: int, ask: Callable[[Node], T]) -> T:
        failures = []
        for member in members:
            try:
                return ask(member.node)
            except RequestFailed as error:
                failures.append(error)
                self._members.remove(member)
                self._members.append(member)  # a host that hangs costs one timeout, not one for each segment
        if all(failure.status == not_kept_status for failure in failures):
            raise HistoryLost(f"the cluster no longer has the WAL that follows: {failures[0]}")
        raise next(failure for failure in failures if failure.status != not_kept_status)


class BaseSource:
    """A timeline at its pageserver's last record, which is leased. Every call may raise RequestFailed."""

    def __init__(self, client: Client, nodes: list[Node], tenant: Tenant, timeline: Timeline) -> None:
        self._client, self._path = client, _path(tenant, timeline)
        self._http = next(node.http for node in nodes if (node.kind, node.id) == (PAGESERVER, tenant.pageserver))
        with_size = f"{self._path}?force-await-initial-logical-size=true"
        self._info = client.call(Scope.PAGESERVER_API, "GET", self._http, with_size, timeout_s=_BASE_TIMEOUT_S)
        self._time_s = math.ceil(time.time())
        self.lsn = parse_lsn(self._info["last_record_lsn"])
        self.pg_version: int = self._info["pg_version"]
        self._size_bytes: int = self._info["current_logical_size"]
        client.call(Scope.PAGESERVER_API, "POST", self._http, f"{self._path}/lsn_lease", {"lsn": format_lsn(self.lsn)})

    def base(self, timeline_start_lsn: Lsn) -> Base:
        """Return the catalog's record of this base backup. Raises NeonError if the pageserver has not ingested the WAL yet."""
        if self.lsn == timeline_start_lsn:
            return Base(self._time_s, self.lsn, self.lsn, self._size_bytes)
        if self.lsn < timeline_start_lsn or not self._info["prev_record_lsn"]:
            raise NeonError(f"the pageserver, at {format_lsn(self.lsn)}, has not yet ingested the WAL of the safekeepers")
        return Base(self._time_s, self.lsn, parse_lsn(self._info["prev_record_lsn"]), self._size_bytes)

    def system_identifier(self) -> int:
        path = f"{self._path}/getpage?key={_CONTROL_FILE_KEY}"
        return ControlFile.parse(self._client.send(Scope.PAGESERVER_API, "GET", self._http, path, None, 60)).system_identifier

    def fullbackup(self) -> Generator[bytes, None, None]:
        path = f"{self._path}/fullbackup?lsn={format_lsn(self.lsn)}"
        return self._client.stream(Scope.PAGESERVER_API, self._http, path, _BASE_TIMEOUT_S)

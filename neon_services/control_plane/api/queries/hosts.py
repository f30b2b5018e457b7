"""Asks the compute hosts for an endpoint's query history. Each has the part that ran there, so a failover hides nothing."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from neon_services.control_plane.api.queries.periods import divide
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.state.model import Endpoint, State
from neon_services.protocols.query_history import OTHERS, TEXTS_KEPT_S, Excerpt, Question, Run, Span, Statement

_TIMEOUT_S = 30.0


class EndpointHistory:
    def __init__(self, nodes: NodeClient, state: State, endpoint_id: str, endpoint: Endpoint) -> None:
        self._nodes, self._state, self.id, self._endpoint = nodes, state, endpoint_id, endpoint
        self._hosts = [name for name in state.compute_hosts if endpoint.moves or name == endpoint.compute_host]
        self.notes: list[str] = []  #: what the answers so far may lack

    async def _ask(self, host: str, question: Question) -> Excerpt:
        url = f"{self._state.compute_hosts[host].url}/v1/endpoint/{self.id}/excerpt"
        try:
            answer = await self._nodes.call_agent(host, "POST", url, msgspec.to_builtins(question), timeout_s=_TIMEOUT_S)
        except NodeError as error:
            self._hosts.remove(host)
            reason = "does not answer" if error.status is None else f"answers with an error ({error.reason})"
            self.notes.append(f"compute host {host} {reason}, and may have a part of the history of endpoint {self.id}")
            return Excerpt()
        return msgspec.convert(answer, Excerpt)

    async def ask(self, question: Question) -> Excerpt:
        """Return the answers of all hosts, one after the other in each list."""
        whole = Excerpt()
        for part in await asyncio.gather(*(self._ask(host, question) for host in self._hosts)):
            for name in ("runs", "covered", "series", "waits", "blocks", "counters", "statements"):
                getattr(whole, name).extend(getattr(part, name))
            whole.last_seen |= {name: max(at, whole.last_seen.get(name, 0)) for name, at in part.last_seen.items()}
            whole.is_cut, whole.was_full = whole.is_cut or part.is_cut, whole.was_full or part.was_full
            whole.recording_since = max(whole.recording_since, part.recording_since)
        if (
            whole.is_cut
            and (note := "the period has too many different statements or waits to read them all") not in self.notes
        ):
            self.notes.append(note)
        return whole

    async def statements(self, ids: Iterable[str]) -> dict[str, Statement]:
        """Return the statements with these IDs. One that is not known any more has no text."""
        found = {name: Statement(name, "", "", "(other statements)" * (name == OTHERS)) for name in ids}
        if found:
            found |= by_id((await self.ask(Question("texts", ids=list(found)))).statements)
        return found

    def divide(self, whole: Span, excerpt: Excerpt) -> tuple[list[Span], list[Span]]:
        """Return the gaps of a period, and its times of suspension."""
        created_at, runs = int(self._endpoint.created_at), excerpt.runs
        if not self.notes and created_at >= max(excerpt.recording_since, time.time() - TEXTS_KEPT_S):
            runs = [Run(created_at, created_at, 0), *runs]  # so the time before its first start is no gap
        return divide(whole, excerpt.covered, runs, self._endpoint.moves, created_at)


def by_id(statements: Iterable[Statement]) -> dict[str, Statement]:
    """Return the fullest text of each statement."""
    return {one.id: one for one in sorted(statements, key=lambda one: len(one.text))}


@dataclass(slots=True)
class Totals:
    calls: int = 0
    microseconds: int = 0
    rows: int = 0
    pages: int = 0

    @property
    def mean_ms(self) -> float:
        return self.microseconds / 1000 / max(1, self.calls)


def totals_of(excerpt: Excerpt) -> dict[str, Totals]:
    totals = defaultdict[str, Totals](Totals)
    for one in excerpt.counters:
        total = totals[one.statement]
        total.calls, total.microseconds = total.calls + one.calls, total.microseconds + one.microseconds
        total.rows, total.pages = total.rows + one.rows, total.pages + one.pages
    return dict(totals)

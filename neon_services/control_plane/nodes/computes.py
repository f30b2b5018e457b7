"""Starts, suspends and changes endpoints through the agents of the compute hosts.

Whether an endpoint runs is known to its host alone. So waking one needs no decision, and works while the bucket does not;
only when its host is gone it is moved, which is a decision. Two computes on one branch are harmless: safekeepers obey the
newer one only.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.observations import FRESH_S, PERIOD_S, witnesses_of
from neon_services.control_plane.nodes.probes import Probes, Survivor
from neon_services.control_plane.nodes.relocation import HOST_IS_FULL, Relocation
from neon_services.control_plane.nodes.specs import make_request, make_spec, with_endpoint
from neon_services.control_plane.nodes.verdicts import Move, Wait, judge_start, targets_of
from neon_services.control_plane.state.catalog_changes import settle
from neon_services.control_plane.state.endpoints import ensure_endpoint, remove_endpoint
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Endpoint, Project, State
from neon_services.control_plane.state.placement import usable_compute_hosts
from neon_services.ground.auth import Scope
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.protocols.catalogs import Outcome

log = logging.getLogger(__name__)

_START_TIMEOUT_S = 120.0
_SILENCE_S = 5.0
_ENTITLED_S, _BRANCH_QUORUM_S, _VERDICT_POLL_S = 30.0, 1.0, 0.25
#: A bucket that is only slow must be waited for: others may have decided meanwhile.
_READ_PATIENCE_S, _SILENT_S = 10.0, 10.0
_SLOW_S, _MOVE_POLL_S = 1.0, 0.1
CANNOT_START = 422  # the status that says that Postgres itself refuses to start, so that trying again does not help
_NEEDS_PRIMARY, _CAME_LATE = 424, 408
STANDBY_LIFE_S = 60  #: a standby that is not asked for again stops after this time
_NO_TIMELINE = "0" * 32  # in the token of a compute that may write to none


def must_not_be_read(branch: Branch) -> bool:
    """Whether its data still have other passwords or roles than clients were told."""
    return branch.takeover is not None or any(not change.tentative for change in branch.catalog_changes.values())


def check_quota(project: Project) -> None:
    """Raise NodeError if the project has used up its quota. Only a start that serves clients is checked."""
    if project.is_exhausted(time.time()):
        until = time.strftime("%Y-%m-%d", time.gmtime(project.exhausted_until))
        raise NodeError(
            f"project {project.name} has used up its quota of {project.exhausted} until {until}: "
            "ask an administrator to raise it",
            CANNOT_START,
        )


def check_can_start(project: Project, endpoint_id: str) -> None:
    """Raise NodeError if the endpoint's branch is unfinished, follows a source or is being upgraded, or if the endpoint is
    moving.
    """
    endpoint = project.endpoint(endpoint_id)
    if project.takes_outside_wal(endpoint.branch):
        advice = "connect to a branch of it, read a moment of its past, or cut over"
        raise NodeError(f"branch {project.branch(endpoint.branch).name} follows an outside Postgres: {advice}", CANNOT_START)
    if not project.timelines[project.branch(endpoint.branch).timeline].ready:
        raise NodeError(f"branch {endpoint.branch} is still being created: try again", 423)
    if project.is_paused(endpoint):
        raise NodeError(f"branch {endpoint.branch} is being upgraded: try again", 423)
    if endpoint.leaving_until > time.time():
        raise NodeError(f"endpoint {endpoint_id} is moving to another compute host: try again", 423)


class AgentAway(NodeError):
    """The endpoint serves, but cannot be given orders now."""

    def __init__(self, message: str, survivor: Survivor, moves: int) -> None:
        super().__init__(message, 503)
        self.survivor, self.moves = survivor, moves


class Computes:
    """Gives orders to the agents."""

    def __init__(
        self, control_log: ControlLog, nodes: NodeClient, cluster_settings: Mapping[str, str] = {}, probes: Probes | None = None
    ) -> None:
        """``cluster_settings``: the operator's settings of Postgres, for all endpoints."""
        self._log = control_log
        self._nodes = nodes
        self.probes = probes
        self.relocation = Relocation(control_log, nodes)
        self.cluster_settings = cluster_settings
        self.on_wake: Callable[[str], None] = lambda project_id: None
        self._look_again_at = 0.0  # else each client would wait for a silent bucket
        self._slow_until = 0.0

    @property
    def bucket_is_slow(self) -> bool:
        """Whether clients have lately had to wait for it, so that proxies had better ask another control plane."""
        return time.monotonic() < self._slow_until or self._log.is_silent or self._log.is_behind

    @property
    def known_state(self) -> State:
        """The state as of the last look into the bucket, a few seconds ago at most."""
        return self._log.state

    async def newest_state(self) -> State:
        """The newest state that can be had: an old one serves when the bucket does not answer."""
        return await self._or_cached(self._log.read())

    async def state_to_decide(self) -> State:
        """Return the newest state for a request that will decide at once. That decision then saves a read of the bucket."""
        return await self._or_cached(self._log.prepare())

    async def _or_cached(self, reading: Awaitable[State]) -> State:
        try:
            return await reading
        except RemoteStorageError as error:
            if self._log.number == 0:
                raise
            log.warning("using cached state up to control log entry %d: %s", self._log.number, error)
            return self._log.state

    async def state_soon(self) -> State:
        """Return the newest state, or the cached one if the bucket is slow, for a client that waits to connect.

        A silent bucket fails only after a minute. A caller that changes something must use ``newest_state`` instead.
        """
        if time.monotonic() >= self._look_again_at:
            slow = asyncio.get_running_loop().call_later(_SLOW_S, self._note_slow_bucket)
            try:
                async with asyncio.timeout(_READ_PATIENCE_S if self._log.number else None):
                    return await self.newest_state()
            except TimeoutError:
                self._look_again_at = time.monotonic() + _SILENT_S
                log.warning(
                    "routing clients with cached state up to control log entry %d: the bucket does not answer", self._log.number
                )
            finally:
                slow.cancel()
        return self._log.state

    def _note_slow_bucket(self) -> None:
        self._slow_until = time.monotonic() + _READ_PATIENCE_S + _SILENT_S

    async def wake(
        self, project_id: str, endpoint_id: str, state: State | None = None, *, overcommit: bool = False, insists: bool = False
    ) -> dict[str, Any]:
        """Start or reconfigure an endpoint as the state describes it, and return the agent's answer. Raises NodeError.

        The changes of roles and databases that it has applied or refused are taken out of the log. A caller ``insists``
        if no other control plane reaches the endpoint's host either.
        """
        state = state or await self.newest_state()
        if self.probes is not None and self.probes.witnesses.is_behind:  # its configuration may be stale, too
            state = await self._wait_until_entitled(project_id, endpoint_id)
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        if project.takes_outside_wal(endpoint.branch):
            check_can_start(project, endpoint_id)
        if endpoint.read_only and must_not_be_read(project.branch(endpoint.branch)):
            state = await self.run_primary(project_id, endpoint.branch)
        try:
            answer = await self._start(state, project_id, endpoint_id, overcommit=overcommit)
        except NodeError as error:
            if error.status == _NEEDS_PRIMARY:
                answer = await self._start(await self.run_primary(project_id, endpoint.branch), project_id, endpoint_id)
            elif error.status in (None, HOST_IS_FULL) or error.code == ErrorCode.DISK_HUNG:
                await self._refuse_to_move_survivor(project_id, endpoint_id, endpoint.moves, error)
                answer = await self._start_elsewhere(project_id, endpoint_id, endpoint.compute_host, error, insists=insists)
            elif error.code == ErrorCode.NOT_RUNNING:
                state = await self._wait_until_entitled(project_id, endpoint_id)
                answer = await self._start(state, project_id, endpoint_id, overcommit=overcommit)
            else:
                newest = await self.newest_state()
                if make_spec(newest, project_id, endpoint_id, None) == make_spec(state, project_id, endpoint_id, None):
                    raise
                log.info("restarting endpoint %s with a newer specification: %s", endpoint_id, error)
                answer = await self._start(newest, project_id, endpoint_id)
        if outcomes := msgspec.convert(answer.get("catalog_changes") or {}, dict[int, Outcome], str_keys=True):
            await self._settle(project_id, endpoint.branch, answer["timeline_id"], outcomes)
        return answer

    async def _refuse_to_move_survivor(self, project_id: str, endpoint_id: str, moves: int, error: NodeError) -> None:
        """Raise AgentAway if the endpoint still serves although its agent is silent, because a move would end its sessions."""
        state = self._log.state
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        is_current = (
            endpoint.moves == moves and not endpoint.must_stop and not must_not_be_read(project.branch(endpoint.branch))
        )
        if self.probes is None or error.status is not None or not is_current:
            return
        if survivor := await self.probes.find_without_agent(state, endpoint.compute_host, endpoint_id):
            raise AgentAway(f"the agent of compute host {endpoint.compute_host} does not answer: {error}", survivor, moves)

    async def run_primary(self, project_id: str, branch_id: str) -> State:
        """Let the branch's primary, or an internal one, start once; the state after that. Raises NodeError, Refused."""

        def primary(state: State) -> str:
            if state.project(project_id).is_run_by_others(branch_id):
                raise NodeError(f"branch {branch_id} waits for its static compute", CANNOT_START)
            return ensure_endpoint(state, state.project(project_id), branch_id, time.time(), _START_TIMEOUT_S)

        def release(state: State) -> None:
            project = state.project(project_id)
            if endpoint_id in project.endpoints and not project.branch(branch_id).awaited():
                remove_endpoint(project, endpoint_id)

        endpoint_id = await self._log.decide(f"a primary for {branch_id}", primary)
        await self.wake(project_id, endpoint_id)
        endpoint = self._log.state.project(project_id).endpoints.get(endpoint_id)
        if endpoint is not None and endpoint.disabled:
            await self.suspend(self._log.state, endpoint_id, endpoint)
            if endpoint.internal_until:
                await self._log.decide(f"internal endpoint {endpoint_id} has done its work", release)
        if must_not_be_read(self._log.state.project(project_id).branch(branch_id)):
            raise NodeError(f"roles of branch {branch_id} are still being changed: try again", 423)
        return self._log.state

    async def start_past(self, state: State, project_id: str, like: Endpoint, past: dict[str, Any]) -> dict[str, Any]:
        """Start a compute that reads the past, with the size of ``like`` and the spec fields of ``past``. Raises NodeError."""
        project = state.project(project_id)
        self.on_wake(project_id)
        trial, major = with_endpoint(state, project_id, past["endpoint_id"], like), project.timeline_major(past["timeline_id"])
        token = self._nodes.tokens.for_branch(project, past["timeline_id"], _NO_TIMELINE)
        spec = make_spec(trial, project_id, past["endpoint_id"], token, self.cluster_settings) | past
        problem = NodeError(f"no compute host accepts endpoints of Postgres {major}", HOST_IS_FULL)
        for host in sorted(usable_compute_hosts(state, major), key=lambda name: (name != like.compute_host, name)):
            there = replace(like, compute_host=host)
            start = self._agent(state, "PUT", past["endpoint_id"], there, make_request(project, there, spec))
            try:
                return await self._unless_silent(state, there, start)
            except NodeError as error:
                if error.status not in (None, HOST_IS_FULL) and error.code != ErrorCode.DISK_HUNG:
                    raise
                problem = error
        raise problem

    async def _start(self, state: State, project_id: str, endpoint_id: str, *, overcommit: bool = False) -> dict[str, Any]:
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        timeline = project.branch(endpoint.branch).timeline
        check_can_start(project, endpoint_id)
        self.on_wake(project_id)
        if (major := project.timeline_major(timeline)) not in state.compute_hosts[endpoint.compute_host].pg_versions:
            raise NodeError(f"compute host {endpoint.compute_host} has no Postgres {major}", HOST_IS_FULL)
        token = self._nodes.tokens.for_branch(project, timeline, _NO_TIMELINE if endpoint.read_only else timeline)
        spec = make_spec(state, project_id, endpoint_id, token, self.cluster_settings)
        body = make_request(project, endpoint, spec) | {"overcommit": overcommit}
        if self.why_not_entitled(state, project, endpoint.branch, writes=not endpoint.read_only):
            body["only_if_running"] = True

        def has_moved(now: Project) -> bool:
            return endpoint_id in now.endpoints and now.endpoints[endpoint_id].moves > endpoint.moves

        watched = self.probes.starting(endpoint.compute_host, endpoint_id) if self.probes else contextlib.nullcontext()
        with watched, self._until(project_id, has_moved) as moved:
            answer = await self._unless_silent(state, endpoint, self._put(state, endpoint_id, endpoint, body), moved)
        return answer | {"moves": endpoint.moves}

    async def _put(self, state: State, endpoint_id: str, endpoint: Endpoint, body: dict[str, Any], attempts: int = 5) -> Any:
        stamp = {} if self.probes is None else self.probes.stamp(endpoint.compute_host)
        try:
            return await self._agent(state, "PUT", endpoint_id, endpoint, body | stamp)
        except NodeError as error:
            if error.status != _CAME_LATE or not stamp or attempts == 1:
                raise
        await asyncio.sleep(PERIOD_S)  # for a probe to read the agent's clock again, and for the news of a move
        return await self._put(state, endpoint_id, endpoint, body, attempts - 1)

    async def keep_standby(self, state: State, project_id: str, endpoint_id: str) -> None:
        """Start or reconfigure an endpoint's standby, and keep it running for ``STANDBY_LIFE_S``. Raises NodeError."""
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        token = self._nodes.tokens.for_branch(project, project.branch(endpoint.branch).timeline, _NO_TIMELINE)
        spec = make_spec(state, project_id, endpoint_id, token, self.cluster_settings)
        there = replace(endpoint, compute_host=endpoint.standby_host, suspend_timeout_s=STANDBY_LIFE_S)
        body = make_request(project, there, spec | {"mode": "Replica", "standby": True, "catalog_changes": []})
        await self._unless_silent(state, there, self._put(state, endpoint_id, there, body, attempts=1))

    async def wait_for_move(self, project_id: str, endpoint_id: str) -> State:
        """The state after a planned move, or after a while. A proxy's own retries would add to its clients' pause."""
        with self._until(
            project_id, lambda p: endpoint_id not in p.endpoints or not p.endpoints[endpoint_id].leaving_until
        ) as moved:
            for _ in range(int(_SILENCE_S / _MOVE_POLL_S)):
                if (await asyncio.wait([moved], timeout=_MOVE_POLL_S))[0]:
                    break
                await self.state_soon()  # another control plane may be moving it
        return self._log.state

    @contextlib.contextmanager
    def _until(self, project_id: str, holds: Callable[[Project], bool]) -> Iterator[asyncio.Future[None]]:
        """A future that is done when the log says that of the project."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def look() -> None:
            project = self._log.state.projects.get(project_id)
            if project is not None and holds(project) and not done.done():
                done.set_result(None)

        self._log.listeners.add(look)
        try:
            look()
            yield done
        finally:
            self._log.listeners.discard(look)

    async def _unless_silent(
        self, state: State, endpoint: Endpoint, start: Coroutine[Any, Any, dict[str, Any]], *moved: asyncio.Future[Any]
    ) -> dict[str, Any]:
        """The answer to a request that may take long, unless its host hangs, which takes connections, too. Raises NodeError."""
        work = asyncio.ensure_future(start)
        try:
            while not (await asyncio.wait([work, *moved], timeout=_SILENCE_S, return_when=asyncio.FIRST_COMPLETED))[0]:
                url = f"{state.compute_hosts[endpoint.compute_host].url}/v1/status"
                await self._nodes.call_agent(endpoint.compute_host, "GET", url, timeout_s=_SILENCE_S)
            if not work.done():
                raise NodeError(f"the endpoint has left compute host {endpoint.compute_host}")
            return work.result()
        finally:
            work.cancel()

    def why_not_entitled(self, state: State, project: Project, branch_id: str, *, writes: bool = True) -> str:
        """Return why this control plane must not start the branch's compute, or "" if it may.

        If the compute has failed over without its knowledge, a start would fence the successor.
        """
        return self._entitlement(state, project, branch_id, writes=writes)[0]

    def _entitlement(self, state: State, project: Project, branch_id: str, *, writes: bool) -> tuple[str, bool]:
        """Return why this control plane must not start the compute, and whether only this branch's quorum is missing."""
        if self.probes is not None and self.probes.witnesses.is_behind:
            return "this control plane has not read the newest decisions from the bucket", False
        if self.probes is None or not writes or not self.probes.hosts:
            return "", False
        seen = self.probes.observe(state)
        if seen.has_quorum(witnesses_of(project, branch_id), or_untried=True):
            return "", False
        return Wait.NO_QUORUM.value, seen.has_any_quorum

    async def _wait_until_entitled(self, project_id: str, endpoint_id: str) -> State:
        """Wait until this control plane may start the endpoint, and return the state.

        Raises NodeError, and does so early if only this branch's quorum is missing, so that the proxy asks another control
        plane.
        """
        for rounds in range(int(_ENTITLED_S / PERIOD_S)):
            project = self._log.state.project(project_id)
            endpoint = project.endpoint(endpoint_id)
            reason, is_only_branch = self._entitlement(self._log.state, project, endpoint.branch, writes=not endpoint.read_only)
            if not reason:
                return self._log.state
            if is_only_branch and rounds * PERIOD_S >= _BRANCH_QUORUM_S:
                break
            await asyncio.sleep(PERIOD_S)
        raise NodeError(f"endpoint {endpoint_id} cannot be started: {reason}", 503)

    async def _leave(self, project_id: str, endpoint_id: str, left: str, error: NodeError, *, insists: bool) -> None:
        """Move an endpoint whose start has failed, once witnesses agree, unless its host answers again. Raises NodeError."""
        probes = self.probes
        if probes is None or left not in probes.hosts:
            return await self.relocation.move_away(project_id, endpoint_id, left, error)

        def judge() -> Move[str] | Wait | None:
            seen = probes.observe(self._log.state)
            project = seen.state.project(project_id)
            if left not in seen.hosts:
                return None
            if error.status == HOST_IS_FULL:
                return Move("is full", targets_of(seen, project, project.endpoint(endpoint_id)))
            return judge_start(seen, project, project.endpoint(endpoint_id), insists=insists)

        for attempt in range(int((probes.patience.long_s + _SILENCE_S) / _VERDICT_POLL_S)):
            host = probes.hosts.get(left)
            if host is None or self._log.state.project(project_id).endpoint(endpoint_id).compute_host != left:
                return None
            if attempt * _VERDICT_POLL_S > FRESH_S and host.agent_down_s <= PERIOD_S and host.fault is None:
                return None
            match verdict := judge():
                case Move():
                    return await self.relocation.move_away(project_id, endpoint_id, left, error, judge)
                case Wait():
                    code = ErrorCode.HOST_NOT_REACHED if verdict is Wait.HEARD else ""
                    raise NodeError(f"{error}; the endpoint stays there, because {verdict.value}", 503, code=code)
            await asyncio.sleep(_VERDICT_POLL_S)
        raise error

    async def _start_elsewhere(
        self, project_id: str, endpoint_id: str, left: str, error: NodeError, *, insists: bool
    ) -> dict[str, Any]:
        await self._leave(project_id, endpoint_id, left, error, insists=insists)
        pageserver = self._log.state.project(project_id).pageserver
        if self.probes is not None and await self.probes.is_in_doubt(self._log.state, pageserver):
            # it may be lost with the same machine, and a start would wait for it long after its tenants have moved
            with self._until(project_id, lambda project: project.pageserver != pageserver) as replaced:
                await asyncio.wait([replaced], timeout=self.probes.patience.short_s + 2 * PERIOD_S)
        return await self._start(self._log.state, project_id, endpoint_id, overcommit=True)  # another may have been faster

    async def _settle(self, project_id: str, branch_id: str, timeline_id: str, outcomes: dict[int, Outcome]) -> None:
        def take_out(state: State) -> None:
            project = state.projects.get(project_id)
            branch = None if project is None else project.branches.get(branch_id)
            if project and branch and branch.timeline == timeline_id:  # else it was restored since, and they are due there
                settle(project, branch, outcomes)

        try:
            await self._log.decide(f"roles and databases of {branch_id} are as they should be", take_out)
        except (NeonError, OSError) as error:  # the next start reports the same outcomes, and applies nothing again
            log.warning("branch %s: %s", branch_id, error)

    async def ask_any_host(self, state: State, pg_version: int, method: str, path: str, body: Any = None) -> Any:
        """Ask a compute host that has this major; the next one when it does not answer. Raises NodeError."""
        problem = NodeError(f"no compute host has Postgres {pg_version}", 503)
        for name, host in sorted(state.compute_hosts.items(), key=lambda item: item[1].scheduling != "active"):
            if pg_version in host.pg_versions:
                url = f"{host.url}/v1/postgres/{pg_version}/{path}"
                try:
                    await self._nodes.call_agent(name, "GET", f"{host.url}/v1/status", timeout_s=_SILENCE_S)
                    return await self._nodes.call_agent(name, method, url, body, timeout_s=_START_TIMEOUT_S)
                except NodeError as error:
                    if not error.may_pass:
                        raise
                    problem = NodeError(f"no compute host with Postgres {pg_version} answers: {error}", 503)
        raise problem

    async def stop_stray(self, state: State, project: Project, endpoint_id: str) -> None:
        """Stop a compute that runs on a timeline which its branch has left, or that nobody may use. Raises NodeError."""
        endpoint = project.endpoints[endpoint_id]
        url = f"{state.compute_hosts[endpoint.compute_host].url}/v1/endpoint/{endpoint_id}"
        found = await self._nodes.find(Scope.COMPUTE_AGENT, url, compute_host=endpoint.compute_host)
        is_closed = endpoint.disabled or project.is_exhausted(time.time())
        if found is not None and (is_closed or found["timeline_id"] != project.branches[endpoint.branch].timeline):
            await self.suspend(state, endpoint_id, endpoint)

    async def suspend(
        self, state: State, endpoint_id: str, endpoint: Endpoint, *, keep_cache: bool = True
    ) -> dict[str, Any] | None:
        """Stop an endpoint in order; None when its host does not know it. Raises NodeError."""
        if endpoint.start_until > time.time():
            await self.relocation.end_retries(endpoint_id, endpoint.moves)
        path = f"{endpoint_id}/suspend{'' if keep_cache else '?drop_cache'}"
        while True:
            try:
                answer: dict[str, Any] = await self._agent(state, "POST", path, endpoint)
                return answer
            except NodeError as error:
                if error.status == 404:
                    return None
                # Saving large unlogged tables can outlast a request. The agent ends a stop that makes no progress.
                if not isinstance(error.__cause__, TimeoutError):
                    raise
                if not (await self._agent(state, "GET", endpoint_id, endpoint, timeout_s=_SILENCE_S)).get("is_stopping"):
                    raise

    async def schema(self, project_id: str, endpoint_id: str, database: str) -> str:
        """The schema of a database as SQL; wakes the endpoint. Raises NodeError."""
        await self.wake(project_id, endpoint_id)
        state = self._log.state
        endpoint = state.project(project_id).endpoint(endpoint_id)
        answer = await self._agent(state, "GET", f"{endpoint_id}/schema?database={quote(database, safe='')}", endpoint)
        return str(answer["sql"])

    async def collations(self, project_id: str, endpoint_id: str, refreshed: str) -> Any:
        """The report of ``protocols/collations.py``; wakes the endpoint. Raises NodeError."""
        await self.wake(project_id, endpoint_id)
        state, path = self._log.state, f"{endpoint_id}/collations?refresh={quote(refreshed, safe='')}"
        return await self._agent(state, "POST", path, state.project(project_id).endpoint(endpoint_id))

    async def remove(self, state: State, endpoint_id: str, host: str, *, has_moved: bool = False) -> None:
        """Stop an endpoint on a host, and delete its files there. Raises NodeError."""
        if host in state.compute_hosts:
            url = f"{state.compute_hosts[host].url}/v1/endpoint/{endpoint_id}" + "?has_moved" * has_moved
            await self._nodes.call_agent(host, "DELETE", url, timeout_s=_START_TIMEOUT_S)

    async def configure_host(self, state: State, host: str) -> list[str]:
        """Endpoints that run on a host take their present configuration; which ones. Raises NodeError."""
        answer = await self._nodes.call_agent(host, "GET", f"{state.compute_hosts[host].url}/v1/endpoint")
        active = {seen["endpoint_id"] for seen in answer["endpoints"] if seen["state"] == "active"}
        told = []
        for project_id, project in state.projects.items():
            for endpoint_id in sorted(
                i for i in active & project.endpoints.keys() if project.endpoints[i].standby_host != host
            ):
                await self.wake(project_id, endpoint_id)
                told.append(endpoint_id)
        return told

    async def look(self, state: State, project: Project) -> dict[str, dict[str, Any]]:
        """Return what the agents report of a project's endpoints, by endpoint ID. Endpoints on silent hosts are left out."""
        lists = await self._lists(state, project, {endpoint.compute_host for endpoint in project.endpoints.values()})
        found = {i: _listed(lists, endpoint.compute_host, i) for i, endpoint in project.endpoints.items()}
        return {i: seen for i, seen in found.items() if seen}

    async def survey(self, state: State, project: Project) -> dict[str, dict[str, Any]]:
        """Return a report for every endpoint of a project, with its ``standby_state`` and its host's ``pooler_problem``."""
        lists = await self._lists(
            state, project, {name for e in project.endpoints.values() for name in (e.compute_host, e.standby_host)}
        )
        found = {}
        for i, endpoint in project.endpoints.items():
            found[i] = _listed(lists, endpoint.compute_host, i) | {
                "host_unreachable": endpoint.compute_host not in lists,
                "standby_state": _listed(lists, endpoint.standby_host, i).get("state", "idle"),
                "pooler_problem": lists.get(endpoint.compute_host, {}).get("pooler_problem", ""),
            }
        return found

    async def _lists(self, state: State, project: Project, hosts: set[str]) -> dict[str, dict[str, Any]]:
        """Ask the hosts in parallel for the project's endpoints, and return the answers of those that reply."""
        lists = {}

        async def ask(host: str) -> None:
            try:
                url = f"{state.compute_hosts[host].url}/v1/endpoint?tenant_id={project.tenant}"
                answer = await self._nodes.call_agent(host, "GET", url, timeout_s=3)
            except NodeError as error:
                log.warning("%s", error)
            else:
                lists[host] = answer | {"endpoints": {seen["endpoint_id"]: seen for seen in answer["endpoints"]}}

        await asyncio.gather(*map(ask, sorted(hosts & state.compute_hosts.keys())))
        return lists

    async def start_pooler(self, state: State, endpoint_id: str, endpoint: Endpoint) -> int | None:
        """Start the pooler of an endpoint that runs; its port, or None when its host has none. Raises NodeError."""
        try:
            return int((await self._agent(state, "POST", f"{endpoint_id}/pooler", endpoint, timeout_s=_SILENCE_S))["port"])
        except NodeError as error:
            if error.status in (404, 501):
                return None
            raise

    async def verifier(self, state: State, endpoint_id: str, endpoint: Endpoint, role: str) -> str:
        """Return the password verifier that the running Postgres has for a role. Raises NodeError."""
        path = f"{endpoint_id}/verifier?role={quote(role, safe='')}"
        return str((await self._agent(state, "GET", path, endpoint, timeout_s=_SILENCE_S))["verifier"])

    async def _agent(
        self, state: State, method: str, path: str, endpoint: Endpoint, body: Any = None, timeout_s: float = _START_TIMEOUT_S
    ) -> Any:
        url = f"{state.compute_hosts[endpoint.compute_host].url}/v1/endpoint/{path}"
        return await self._nodes.call_agent(endpoint.compute_host, method, url, body, timeout_s=timeout_s)


def _listed(lists: dict[str, dict[str, Any]], host: str, endpoint_id: str) -> dict[str, Any]:
    return dict(lists[host]["endpoints"].get(endpoint_id, {})) if host in lists else {}

"""Gives followers their orders (protocols/follow.py), and remembers their last reports."""

import logging
import secrets
import time
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.nodes.specs import make_request, make_spec, with_endpoint
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Endpoint, Project, Refused, State
from neon_services.control_plane.state.secrets import PasswordSeal
from neon_services.control_plane.state.sources import Follow
from neon_services.protocols.follow import Exclusions, Login, Order, Report, Request, Verify

log = logging.getLogger(__name__)

_ORDER_TIMEOUT_S, _QUESTION_TIMEOUT_S = 10.0, 90.0
_STALE_S = 20.0
_NO_ID = "0" * 32
#: An inspection has no timeline yet, and compute_ctl wants one.
_NOWHERE = {"tenant_id": _NO_ID, "timeline_id": _NO_ID, "pageserver_connstring": "host=none", "mode": {"Static": "0/8"}}


@dataclass(slots=True)
class Heard:
    """The last report of a follower that this control plane has received, with its times."""

    report: Report
    at: float  #: when the report arrived, by the monotonic clock
    complete_at: float = 0  #: the follower has all that the source had committed by this time, in seconds since 1970
    current_at: float = 0  #: the last time at which the follower was following, by the monotonic clock


def seal_login(login: Login, seal: PasswordSeal, tenant: str) -> Login:
    """Return the login with its password encrypted, as the log stores it."""
    return replace(login, password=seal.seal(login.password, f"the source of {tenant}"))


class Followers:
    def __init__(self, control_log: ControlLog, nodes: NodeClient, computes: Computes, seal: PasswordSeal) -> None:
        self._log, self._nodes, self._computes, self._seal = control_log, nodes, computes, seal
        self._heard: dict[str, Heard] = {}

    @property
    def probes(self) -> Probes | None:
        return self._computes.probes

    def may_order(self, project: Project, follow: Follow) -> bool:
        """Return whether this control plane may send an order.

        An order can start a follower, which would fence a successor that this control plane does not know of.
        """
        return not self._computes.why_not_entitled(self._log.state, project, follow.branch, writes=project.is_following)

    def login_of(self, project: Project, follow: Follow) -> Login:
        return replace(follow.login, password=self._seal.open(follow.login.password, f"the source of {project.tenant}"))

    async def inspect(self, state: State, order: Order, major: int = 0) -> Report:
        """Ask a compute host to check a source, with this major if one is given, and return its report.

        Raises Refused, NodeError.
        """
        problem = NodeError("no compute host is registered", 503)
        for name, host in sorted(state.compute_hosts.items(), key=lambda item: item[1].scheduling != "active"):
            if major and major not in host.pg_versions:
                continue
            url, spec = f"{host.url}/v1/endpoint/inspect-{secrets.token_hex(8)}", _NOWHERE | {"follow": True}
            body = {"config": {"spec": spec}, "pg_version": major or max(host.pg_versions, default=1)}
            try:
                report = await self._post(name, url, body, Request(order, question="check"))
            except NodeError as error:
                problem = error
                continue
            await self._nodes.call_agent(name, "DELETE", url)
            if report.state != "ended":
                raise Refused(422, report.message or "the source does not answer in time")
            return report
        raise problem

    async def ask(self, project_id: str, question: Any = "", verify: Verify | None = None) -> Report:
        """Give the order that the log calls for. Raises NodeError, Missing, Refused."""
        state, version = self._log.state, self._log.number
        project = state.projects.get(project_id)
        if project is None or (follow := project.follow) is None:
            raise Refused(409, f"project {project_id} follows no source")
        order = self._order(project, follow)
        try:
            if order.task == "subscribe":
                host, endpoint_id, body = await self._subscriber(state, project_id, follow, wakes=not question)
            else:
                host, endpoint_id, body = follow.compute_host, project.follower_id, self._job(state, project_id, follow)
            if host not in state.compute_hosts:
                raise NodeError(f"compute host {host} is not registered")
            url = f"{state.compute_hosts[host].url}/v1/endpoint/{endpoint_id}"
            report = await self._post(host, url, body, Request(order, version, question, verify))
        except NodeError as error:
            last = self.heard(project_id).report
            self.note(project_id, replace(last, state="waiting", message=f"no follower: {error.reason}"))
            raise
        self.note(project_id, report)
        return report

    def _order(self, project: Project, follow: Follow) -> Order:
        login = self.login_of(project, follow)
        order = Order("release", login, follow.slot, follow.is_logical, follow.system_id, subscriber_id=follow.subscriber_id)
        if not project.is_following:
            return order
        order = replace(order, attempt=follow.attempt)
        if follow.is_logical:
            copy, branch = follow.fresh_copy, project.branches.get(follow.subscriber)
            return replace(
                order,
                task="subscribe",
                is_copied=bool(follow.copied_at) and copy is None,
                exclusions=follow.exclusions or Exclusions(),
                timeline=branch.timeline if branch else "",
                former_roles=None if copy is None else copy.roles,
            )
        if not project.timelines[follow.timeline].ready:
            return replace(order, task="copy", max_rate_mb=follow.max_rate_mb)
        return replace(order, task="stream", history=follow.history, start_lsn=follow.start_lsn)

    def _job(self, state: State, project_id: str, follow: Follow) -> dict[str, Any]:
        project, like = state.projects[project_id], Endpoint("", follow.compute_host, 0, 0)
        if not project.is_following:  # its timeline and its branch may be gone
            spec = _NOWHERE | {"project_id": project_id, "follow": True}
            return {"config": {"spec": spec}, "pg_version": project.pg_version}
        trial = with_endpoint(state, project_id, project.follower_id, like)
        trial.projects[project_id].branches = {"": Branch("", follow.timeline, 0, 0)}
        token = self._nodes.tokens.for_timeline(project.tenant, follow.timeline, follow.timeline)
        return make_request(project, like, make_spec(trial, project_id, project.follower_id, token) | {"follow": True})

    async def _subscriber(
        self, state: State, project_id: str, follow: Follow, *, wakes: bool
    ) -> tuple[str, str, dict[str, Any]]:
        project = state.projects[project_id]
        endpoint_id = project.primary_of(follow.subscriber)
        if endpoint_id is None or project.endpoints[endpoint_id].disabled:
            raise NodeError("logical replication runs in the branch's endpoint: create or enable that", 422)
        if wakes:  # which also keeps it from being suspended
            await self._computes.wake(project_id, endpoint_id, state)
        endpoint = self._log.state.project(project_id).endpoint(endpoint_id)
        return (
            endpoint.compute_host,
            endpoint_id,
            make_request(project, endpoint, make_spec(state, project_id, endpoint_id, None)),
        )

    async def suspend(self, state: State, project: Project, branch_id: str) -> None:
        """Stop the primary that has made a fresh copy. Raises NodeError."""
        if (endpoint_id := project.primary_of(branch_id)) is not None:
            await self._computes.suspend(state, endpoint_id, project.endpoints[endpoint_id], keep_cache=False)

    async def _post(self, host: str, url: str, body: dict[str, Any], request: Request) -> Report:
        body = body | {"request": msgspec.to_builtins(request)} | ({} if self.probes is None else self.probes.stamp(host))
        timeout_s = _QUESTION_TIMEOUT_S if request.question == "check" else _ORDER_TIMEOUT_S
        return msgspec.convert(await self._nodes.call_agent(host, "POST", f"{url}/follow", body, timeout_s=timeout_s), Report)

    def note(self, project_id: str, report: Report) -> None:
        heard, now = self.heard(project_id), time.monotonic()
        heard.report, heard.at = report, now
        if report.state == "following" and not report.message:
            heard.current_at = now
        if report.complete_s is not None:
            heard.complete_at = max(heard.complete_at, time.time() - report.complete_s)
            report.complete_s = None  # a copy of this report must not count again

    def heard(self, project_id: str) -> Heard:
        now = time.monotonic()
        heard = self._heard.setdefault(project_id, Heard(Report(), now, current_at=now))
        if now > heard.at + _STALE_S and heard.report.state in ("copying", "following"):
            heard.report = replace(heard.report, state="waiting", message="the follower does not answer")
        return heard

    def forget_all_but(self, project_ids: set[str]) -> None:
        self._heard = {i: heard for i, heard in self._heard.items() if i in project_ids}

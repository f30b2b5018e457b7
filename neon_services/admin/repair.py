"""The commands that examine and repair one timeline, and the recovery of all from the bucket.

Invariants: nothing here deletes or replaces a safekeeper's copy. A timeline is copied only while all its members answer, and
from a minority only when the operator names that minority and neither the pageserver nor the bucket is further.
"""

from dataclasses import dataclass
from typing import Any

from neon_services.admin.client import RequestFailed
from neon_services.admin.cluster import Cluster, Node, ask_all
from neon_services.consensus import term_history
from neon_services.developer.output import Result, listed
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.signing import Scope
from neon_services.protocols.node_status import PAGESERVER, SAFEKEEPER
from neon_services.protocols.safekeeper_messages import TermHistory, TermLsn


@dataclass(frozen=True)
class Copy:
    """One safekeeper's copy of a timeline."""

    history: TermHistory
    flush_lsn: Lsn
    commit_lsn: Lsn

    @classmethod
    def of(cls, status: dict[str, Any]) -> "Copy":
        history = tuple(TermLsn(entry["term"], parse_lsn(entry["lsn"])) for entry in status["acceptor_state"]["term_history"])
        flush_lsn = parse_lsn(status["flush_lsn"])
        return cls(term_history.up_to(history, flush_lsn), flush_lsn, parse_lsn(status["commit_lsn"]))

    def conflict(self, newer: "Copy") -> Lsn | None:
        """Return the LSN at which a newer leader's log forks from this copy, if this copy has commits after that LSN."""
        if not self.history or not newer.history or newer.history[-1].term <= self.history[-1].term:
            return None
        fork = term_history.divergence_lsn(newer.history, self.history, self.flush_lsn)
        return fork if fork is not None and fork < self.commit_lsn else None


def divergences(copies: dict[int, Copy]) -> list[str]:
    """Return a message for each safekeeper that has commits which the others would overwrite."""
    found = []
    for node_id, copy in copies.items():
        forks = {other: fork for other in copies if (fork := copy.conflict(copies[other])) is not None}
        if forks:
            written = any(copies[other].flush_lsn > fork for other, fork in forks.items())
            found.append(
                f"safekeeper {node_id} has diverged from {listed(forks)} at {format_lsn(min(forks.values()))}: "
                + ("both sides have WAL after that LSN" if written else f"only safekeeper {node_id} has WAL after that LSN")
            )
    return found


class _Members:
    """A timeline as its safekeepers have it now."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self.tenant, self.timeline = cluster.timeline(name)
        self.path = f"/v1/tenant/{self.tenant.id}/timeline/{self.timeline.id}"
        answers = ask_all(cluster.nodes(SAFEKEEPER), lambda n: cluster.client.find(Scope.SAFEKEEPER_DATA, n.http, self.path))
        known = [answer["mconf"] for answer in answers.values() if isinstance(answer, dict) and answer["mconf"]["generation"]]
        self.mconf = max(known, key=lambda mconf: mconf["generation"], default=None)
        self.ids: list[int] = self.timeline.safekeepers or self.configured or [int(node.id) for node in answers]
        self.answers = {node: answer for node, answer in answers.items() if node.id in self.ids}
        self.copies = {int(node.id): Copy.of(answer) for node, answer in self.answers.items() if isinstance(answer, dict)}
        self.lacking = [node for node, answer in self.answers.items() if answer is None]
        self.failures = [f"{node}: {answer}" for node, answer in self.answers.items() if isinstance(answer, RequestFailed)]
        self.failures += [f"safekeeper {i} is not in the inventory" for i in set(self.ids) - {node.id for node in answers}]

    @property
    def configured(self) -> list[int]:
        """Return the members according to the safekeepers themselves."""
        return [member["id"] for member in self.mconf["members"]] if self.mconf else []

    @property
    def donors(self) -> list[Node]:
        return [node for node in self.answers if node.id in self.copies]

    def pageserver_lsn(self) -> Lsn:
        """Return the timeline's last record LSN on its pageserver. Raises RequestFailed."""
        pageserver = self._cluster.node(PAGESERVER, self.tenant.pageserver)
        return parse_lsn(self._cluster.client.call(Scope.PAGESERVER_API, "GET", pageserver.http, self.path)["last_record_lsn"])


def end_lsn(cluster: Cluster, name: str) -> Lsn:
    """Return the LSN up to which the pageserver has WAL, or can get it from the safekeepers that answer."""
    members = _Members(cluster, name)
    return max([members.pageserver_lsn(), *(copy.flush_lsn for copy in members.copies.values())])


def wait_for_commits(cluster: Cluster, name: str) -> None:
    """Wait until the pageserver has every acknowledged commit. Raises RequestFailed."""
    members = _Members(cluster, name)
    if cluster.control_plane is not None and any(copy.flush_lsn > copy.commit_lsn for copy in members.copies.values()):
        cluster.confirm_commits(members.timeline)
        members = _Members(cluster, name)
    committed = max((copy.commit_lsn for copy in members.copies.values()), default=Lsn(0))
    pageserver = cluster.node(PAGESERVER, members.tenant.pageserver)
    if members.pageserver_lsn() < committed:
        path = f"{members.path}/catalog?committed_lsn={format_lsn(committed)}"  # the cheapest read that waits for WAL
        cluster.client.call(Scope.PAGESERVER_API, "GET", pageserver.http, path, timeout_s=600)


def show(cluster: Cluster, name: str) -> Result:
    members = _Members(cluster, name)
    rows = []
    for node, answer in members.answers.items():
        copy = members.copies.get(int(node.id))
        rows.append(
            {
                "safekeeper": node.id,
                "state": "present" if copy else "missing" if answer is None else "unknown",
                "last_log_term": term_history.last_log_term(copy.history, copy.flush_lsn) if copy else None,
                "flush_lsn": format_lsn(copy.flush_lsn) if copy else None,
                "commit_lsn": format_lsn(copy.commit_lsn) if copy else None,
            }
        )
    problems = [*members.failures, *(f"{node} lacks the timeline" for node in members.lacking), *divergences(members.copies)]
    message = f"Tenant {members.tenant.id}, timeline {members.timeline.id}."
    try:
        message += f" Pageserver {members.tenant.pageserver} is at {format_lsn(members.pageserver_lsn())}."
    except RequestFailed as error:
        problems.append(f"pageserver {members.tenant.pageserver}: {error}")
    return Result(rows, message, problems)


def _check_minority(cluster: Cluster, members: _Members, sources: list[int] | None) -> None:
    if sources is None:
        raise ConfigError(
            f"most members lack the timeline, and may have had commits that safekeeper {listed(members.copies)} never "
            f"received. To accept that risk and continue, add --from {listed(members.copies)}"
        )
    end = max(copy.flush_lsn for copy in members.copies.values())
    offloaded = cluster.client.call(Scope.SAFEKEEPER_DATA, "GET", members.donors[0].http, f"{members.path}/offloaded_wal")
    for who, lsn in (("the pageserver", members.pageserver_lsn()), ("the bucket", parse_lsn(offloaded["end_lsn"]))):
        if lsn > end:
            raise NeonError(
                f"{who} has WAL up to {format_lsn(lsn)}, and safekeeper {listed(sources)} only up to {format_lsn(end)}. "
                "Nothing was copied: put back what was set aside, or see 'A lost disk' in docs/operate/safekeeper.md"
            )


def copy(cluster: Cluster, name: str, sources: list[int] | None) -> Result:
    members = _Members(cluster, name)
    if members.failures:
        raise NeonError(f"all members must answer, because an unreachable one may have more WAL: {'; '.join(members.failures)}")
    if not members.copies:
        raise NeonError("no safekeeper has the timeline: run site.yml, which restores it from the bucket")
    changing = members.mconf and (members.mconf.get("new_members") or set(members.configured) != set(members.ids))
    if changing or members.timeline.changing:
        raise NeonError("the members of the timeline are changing: try again when `neon-admin timelines` shows it as ready")
    if conflicts := divergences(members.copies):
        raise NeonError(f"{conflicts[0]}. Set one side aside first: see SafekeepersDiverged in docs/operate/alerts.md")
    if absent := [node_id for node_id in sources or () if node_id not in members.copies]:
        raise ConfigError(f"--from: the timeline is on safekeeper {listed(members.copies)}, not on {listed(absent)}")
    if not members.lacking:
        return Result(message=f"Safekeepers {listed(members.copies)} have the timeline: there is nothing to copy.")
    if len(members.copies) <= len(members.ids) // 2:
        _check_minority(cluster, members, sources)
    body = {
        "tenant_id": members.tenant.id,
        "timeline_id": members.timeline.id,
        "mconf": members.mconf,
        "http_hosts": [node.http.url for node in members.donors],
        "require_all_hosts": True,  # the copy must carry the highest term that any of them has promised
    }
    for node in members.lacking:
        cluster.client.call(Scope.SAFEKEEPER_DATA, "POST", node.http, "/v1/pull_timeline", body, timeout_s=None)
    return Result(message=f"Copied the timeline to safekeeper {listed(node.id for node in members.lacking)}.")


def scrub(cluster: Cluster, name: str) -> Result:
    tenant, timeline = cluster.timeline(name)
    pageserver, timeline_id = cluster.node(PAGESERVER, tenant.pageserver).http, timeline.id
    layers, damage = 0, []
    while timeline_id:  # most data of a new or restored branch is in its ancestors
        path = f"/v1/tenant/{tenant.id}/timeline/{timeline_id}"
        found = cluster.client.call(Scope.PAGESERVER_API, "PUT", pageserver, f"{path}/scrub", timeout_s=None)
        layers += found["layers"]
        damage += found["damage"]
        timeline_id = cluster.client.call(Scope.PAGESERVER_API, "GET", pageserver, path)["ancestor_timeline_id"]
    left = sum(not finding["mended"] for finding in damage)
    problems = [f"{left} of these could not be repaired: see docs/operate/corruption.md"] if left else []
    return Result(damage, f"Layers checked: {layers}, corrupt files: {len(damage)}.", problems)


def resume_compaction(cluster: Cluster, name: str) -> Result:
    tenant, timeline = cluster.timeline(name)
    path = f"/v1/tenant/{tenant.id}/timeline/{timeline.id}/resume_compaction"
    failure = cluster.client.call(Scope.PAGESERVER_API, "PUT", cluster.node(PAGESERVER, tenant.pageserver).http, path)[
        "failure"
    ]
    return Result(
        [],
        f"Compaction resumes, and is verified again when it next runs. It had stopped because {failure}."
        if failure
        else "Compaction was not stopped.",
    )


def recover(cluster: Cluster) -> Result:
    branches = cluster.control("POST", "/control/v1/recover", {}, timeout_s=None)["branches"]
    rows = [
        {"project": b["project"], "branch": b["branch"], "restored": b["restored"], "kept_lsn": b["lsn"]}
        | {"lost_up_to": b["noted_lsn"] if b["lost_bytes"] else None}
        for b in branches
    ]
    return Result(rows, f"Branches restored: {sum(b['restored'] for b in branches)}.")

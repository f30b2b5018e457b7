#!/usr/bin/python
"""Create a timeline on its pageserver and on its safekeepers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import Api, ApiError

DOCUMENTATION = r"""
module: neon_timeline
short_description: Create a timeline on its pageserver and on its safekeepers
description:
  - Bootstraps the timeline or branches it from another, then registers it with every safekeeper at the point where it starts.
  - The next run finishes an interrupted one. A safekeeper that lacks a timeline which has WAL already gets it
    from the others, or one gets it from object storage when all have lost it; it is never created empty.
  - Refuses to change the members of a timeline.
options:
  pageserver:
    description: URL of the HTTP API of the pageserver that has the tenant.
    type: str
    required: true
  safekeepers:
    description: The members, each with C(id), C(host), C(pg_port) and C(http_port).
    type: list
    elements: dict
    required: true
  generation:
    description: Generation of the membership.
    type: int
    default: 1
  tenant_id:
    description: The tenant, 32 hexadecimal digits.
    type: str
    required: true
  timeline_id:
    description: The timeline, 32 hexadecimal digits.
    type: str
    required: true
  pg_version:
    description: Postgres major of a new timeline. A branch has its ancestor's.
    type: int
  ancestor_timeline_id:
    description: Timeline to branch from.
    type: str
  ancestor_start_lsn:
    description: Where to branch; by default at the ancestor's end.
    type: str
  tokens:
    description: Authentication tokens, by scope.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Create a timeline
  neon_services.cluster.neon_timeline:
    pageserver: http://10.213.0.2:9898
    safekeepers: "{{ cluster_topology.safekeepers }}"
    tenant_id: "3aa4c5e2b1d94f0e8c6d7f1029384756"
    timeline_id: "de200bd42b49cc1814412c7e592dd6e9"
    pg_version: 17
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
steps:
  description: What the module has done.
  type: list
  returned: success
kept_lsn:
  description: Up to which LSN the module has recovered the timeline from the bucket.
  type: str
  returned: after such a recovery
absent:
  description: The IDs of the safekeepers that did not answer.
  type: list
  returned: when some do not answer and nothing is due
"""

MEMBER = {
    "name": {"type": "str"},
    "id": {"type": "int", "required": True},
    "host": {"type": "str", "required": True},
    "pg_port": {"type": "int", "required": True},
    "http_port": {"type": "int", "required": True},
}
ARGUMENTS = {
    "pageserver": {"type": "str", "required": True},
    "safekeepers": {"type": "list", "elements": "dict", "required": True, "options": MEMBER},
    "generation": {"type": "int", "default": 1},
    "tenant_id": {"type": "str", "required": True},
    "timeline_id": {"type": "str", "required": True},
    "pg_version": {"type": "int"},
    "ancestor_timeline_id": {"type": "str"},
    "ancestor_start_lsn": {"type": "str"},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
}
_PATIENCE_S = 120


class TimelineError(Exception):
    """The timeline cannot be made as the inventory asks. The message says why."""


@dataclass(frozen=True)
class CreateOnPageserver:
    """Make the timeline where pages are."""

    body: dict[str, Any]


@dataclass(frozen=True)
class CreateOnSafekeeper:
    """Register an empty timeline; ``start_lsn`` None means where the pageserver's timeline ends once it is made."""

    node_id: int
    start_lsn: str | None


@dataclass(frozen=True)
class PullToSafekeeper:
    """Copy the timeline with its WAL from the members that have it."""

    node_id: int
    donors: tuple[int, ...]


@dataclass(frozen=True)
class RestoreOnSafekeeper:
    """Take the timeline back from object storage, from where the pageserver is."""

    node_id: int


Step = CreateOnPageserver | CreateOnSafekeeper | PullToSafekeeper | RestoreOnSafekeeper


def lsn(text: str) -> int:
    """Return the number of an LSN such as ``0/16B9188``."""
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def check_members(members: Mapping[int, Mapping[str, Any] | None]) -> None:
    """Raise TimelineError when a safekeeper knows other members of the timeline than these."""
    for status in members.values():
        known = (status or {}).get("mconf") or {}
        listed = {member["id"] for member in known.get("members", ())}
        if known.get("generation") and (known.get("new_members") is not None or listed != set(members)):
            there, wanted = (",".join(map(str, sorted(ids))) for ids in (listed, members))
            raise TimelineError(
                f"its members are safekeepers {there} in generation {known['generation']}, but the inventory has {wanted}. "
                f"Move the timeline first, with neon-admin migrate --row FILE --to {wanted} (see "
                "docs/operate/safekeeper.md, Moving a timeline), or leave the group safekeepers as it was"
            )


def only_restored(status: Mapping[str, Any]) -> bool:
    """Return whether the timeline is as it came from object storage: no leader has been elected since."""
    history = status.get("acceptor_state", {}).get("term_history", ())
    start, end = lsn(status["timeline_start_lsn"]), lsn(status["flush_lsn"])
    # a leader's term begins where the log ended before: with two entries that is the start, unless the log was restored
    return [lsn(entry["lsn"]) for entry in history] == [start, end] and start < end


def plan(
    timeline: Mapping[str, Any] | None,
    members: Mapping[int, Mapping[str, Any] | None],
    creation: dict[str, Any],
    offloaded_end: str = "0/0",
) -> list[Step]:
    """Return the steps from what is there to a timeline that every member has.

    ``timeline`` is the pageserver's TimelineInfo, ``members`` each safekeeper's TimelineStatus by node id; None where there is
    none. ``creation`` is the body that makes the timeline. ``offloaded_end`` says up to where object storage has its WAL, if no
    member has it. Raises TimelineError for a timeline that only safekeepers or object storage have, for one with WAL that a
    majority of the members lacks, and for one with other members.
    """
    check_members(members)
    have = {node_id: status for node_id, status in members.items() if status is not None}
    missing = [node_id for node_id, status in members.items() if status is None]
    if timeline is None:
        if have:
            raise TimelineError(
                f"safekeepers {', '.join(map(str, have))} have the timeline and its pageserver does not: "
                "check that neon_tenants names the pageserver that has this tenant, with the generation of its attachment"
            )
        if lsn(offloaded_end):
            raise TimelineError(
                f"object storage has its WAL up to {offloaded_end}, so it is not new, and the pageserver does not have it: "
                "check that it uses the bucket with the pages of this tenant. To start over, use another timeline id"
            )
        return [CreateOnPageserver(creation), *(CreateOnSafekeeper(node_id, None) for node_id in missing)]
    if not have and lsn(offloaded_end):
        first, *others = missing
        return [RestoreOnSafekeeper(first), *(PullToSafekeeper(node_id, (first,)) for node_id in others)]
    if not have:
        return [CreateOnSafekeeper(node_id, timeline["last_record_lsn"]) for node_id in missing]
    starts = {str(status["timeline_start_lsn"]) for status in have.values() if lsn(status["timeline_start_lsn"])}
    written = any(lsn(s["flush_lsn"]) > lsn(s["timeline_start_lsn"]) or lsn(s["commit_lsn"]) > lsn(s["timeline_start_lsn"])
                  for s in have.values())  # fmt: skip
    cut_off = all(only_restored(s) and lsn(timeline["last_record_lsn"]) <= lsn(s["flush_lsn"]) for s in have.values())
    if written and not cut_off and len(missing) > (len(members) - 1) // 2:
        raise TimelineError(
            f"safekeepers {', '.join(map(str, missing))} of {len(members)} lack the timeline, and it has WAL already: they may "
            "have been the majority that made commits durable. Restore their disks; or, if those are lost, decide what "
            f"to keep and run: neon-admin copy TIMELINE --from {','.join(map(str, have))}"
        )
    if written or len(starts) != 1:
        return [PullToSafekeeper(node_id, tuple(have)) for node_id in missing]
    return [CreateOnSafekeeper(node_id, next(iter(starts))) for node_id in missing]


def creation_body(params: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of the pageserver's request that makes the timeline."""
    body: dict[str, Any] = {"new_timeline_id": params["timeline_id"]}
    if params["ancestor_timeline_id"]:
        body["ancestor_timeline_id"] = params["ancestor_timeline_id"]
        if params["ancestor_start_lsn"]:
            body["ancestor_start_lsn"] = params["ancestor_start_lsn"]
    else:
        body["pg_version"] = params["pg_version"]
    return body


def membership(params: Mapping[str, Any]) -> dict[str, Any]:
    """Return the membership configuration that every member gets."""
    members = [{"id": m["id"], "host": m["host"], "pg_port": m["pg_port"]} for m in params["safekeepers"]]
    return {"generation": params["generation"], "members": members, "new_members": None}


def can_wait(timeline: Any, answers: Mapping[int, Any], absent: list[int]) -> bool:
    """Return whether the timeline needs nothing but the safekeepers that do not answer: a minority, and all others have it."""
    quorum = (len(answers) + len(absent)) // 2 + 1
    return bool(absent) and timeline is not None and len(answers) >= quorum and None not in answers.values()


class Runner:
    """Carries out the steps of a timeline's plan."""

    def __init__(self, params: Mapping[str, Any]) -> None:
        self._params = params
        self.pageserver = Api(params["pageserver"], timeout_s=_PATIENCE_S, token=params["tokens"].get("pageserverapi"))
        self._token = params["tokens"].get("safekeeperdata")
        self.safekeepers = {
            m["id"]: Api(f"http://{m['host']}:{m['http_port']}", token=self._token) for m in params["safekeepers"]
        }
        self.timeline_path = f"/v1/tenant/{params['tenant_id']}/timeline/{params['timeline_id']}"
        self._mconf = membership(params)
        #: Up to where a timeline that no safekeeper had any more was kept.
        self.kept_lsn: str | None = None

    def look(self) -> tuple[Any, dict[int, Any], str]:
        """Return the timeline's status on the pageserver and on each safekeeper, and the end of its offloaded WAL.

        Object storage is asked only if no safekeeper has the timeline.
        """
        timeline = self.pageserver.find(self.timeline_path)
        members = {node_id: api.find(self.timeline_path) for node_id, api in self.safekeepers.items()}
        known = [status["mconf"] for status in members.values() if status is not None]
        if known:
            self._mconf = max([self._mconf, *known], key=lambda mconf: mconf["generation"])
            return timeline, members, "0/0"
        if timeline is not None:
            # the timeline goes on from where the pageserver is: that must not be in its memory only
            self.pageserver.call("PUT", f"{self.timeline_path}/checkpoint?wait_until_uploaded=true")
            timeline = self.pageserver.call("GET", self.timeline_path)
            self.kept_lsn = timeline["last_record_lsn"]
        anybody = next(iter(self.safekeepers.values()))
        return timeline, members, anybody.call("GET", f"{self.timeline_path}/offloaded_wal")["end_lsn"]

    def absent(self) -> list[int]:
        """Return the safekeepers that do not answer, if there is nothing to do until they are back, and else none."""
        answers, absent = {}, []
        for node_id, api in self.safekeepers.items():
            try:
                answers[node_id] = Api(api.endpoint, timeout_s=5, token=self._token).find(self.timeline_path, patience_s=0)
            except ApiError as error:
                if error.status is not None:
                    raise
                absent.append(node_id)
        return absent if absent and can_wait(self.pageserver.find(self.timeline_path), answers, absent) else []

    def carry_out(self, steps: list[Step]) -> None:
        for step in steps:
            if isinstance(step, CreateOnPageserver):
                path = f"/v1/tenant/{self._params['tenant_id']}/timeline"
                self.pageserver.call_patiently("POST", path, step.body, patience_s=_PATIENCE_S)
            elif isinstance(step, CreateOnSafekeeper):
                self._create(step)
            elif isinstance(step, RestoreOnSafekeeper):
                body = {"mconf": self._mconf, "pageserver_lsn": self.kept_lsn}
                path = f"{self.timeline_path}/restore"
                answer = self.safekeepers[step.node_id].call_patiently("POST", path, body, patience_s=_PATIENCE_S)
                self.kept_lsn = answer["kept_lsn"]
            else:
                self._pull(step)

    def _create(self, step: CreateOnSafekeeper) -> None:
        timeline = self.pageserver.call("GET", self.timeline_path)
        start = step.start_lsn or timeline["last_record_lsn"]
        major = int(timeline["pg_version"])
        body = {
            "tenant_id": self._params["tenant_id"],
            "timeline_id": self._params["timeline_id"],
            "mconf": self._mconf,
            "pg_version": major * 10000 if major < 10000 else major,
            "start_lsn": start,
            "commit_lsn": start,
        }
        self.safekeepers[step.node_id].call_patiently("POST", "/v1/tenant/timeline", body, patience_s=_PATIENCE_S)

    def _pull(self, step: PullToSafekeeper) -> None:
        body = {
            "tenant_id": self._params["tenant_id"],
            "timeline_id": self._params["timeline_id"],
            "http_hosts": [self.safekeepers[donor].endpoint for donor in step.donors],
            "mconf": self._mconf,
            # what a lost disk had promised only the others together know
            "require_all_hosts": True,
        }
        self.safekeepers[step.node_id].call_patiently("POST", "/v1/pull_timeline", body, patience_s=_PATIENCE_S)


def describe(step: Step) -> str:
    """Describe a step in words."""
    if isinstance(step, CreateOnPageserver):
        return f"create it on the pageserver: {step.body}"
    if isinstance(step, CreateOnSafekeeper):
        return f"register it with safekeeper {step.node_id} at {step.start_lsn or 'its start'}"
    if isinstance(step, RestoreOnSafekeeper):
        return f"restore it on safekeeper {step.node_id} from object storage"
    return f"copy it to safekeeper {step.node_id} from {', '.join(map(str, step.donors))}"


def main() -> None:
    module = AnsibleModule(
        argument_spec=ARGUMENTS, required_one_of=[("pg_version", "ancestor_timeline_id")], supports_check_mode=True
    )
    runner = Runner(module.params)
    try:
        if absent := runner.absent():
            module.exit_json(changed=False, steps=[], absent=absent)
        timeline, members, offloaded_end = runner.look()
        steps = plan(timeline, members, creation_body(module.params), offloaded_end)
        if not module.check_mode:
            runner.carry_out(steps)
    except (ApiError, TimelineError) as error:
        module.fail_json(msg=f"timeline {module.params['timeline_id']}: {error}")
    module.exit_json(changed=bool(steps), steps=[describe(step) for step in steps], kept_lsn=runner.kept_lsn)


if __name__ == "__main__":
    main()

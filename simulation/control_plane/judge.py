"""The judge: it reads every entry as it lands in the bucket, and knows what each node was told and has done.

Invariants while anything may break:
* an entry never changes, and what a snapshot says is what the entries before it make;
* a decision is in the log once, however often its write was tried;
* control planes that have read as far have the same state;
* a decision that a client was told of is in the log, and one that was refused to him is not;
* in every state a project has one default branch, a branch one read-write endpoint and a timeline of its own, whose ancestors
  are there; a tenant's generation never goes back, and its pageserver does not change without a new one;
* a generation of a tenant is attached at one pageserver only, and is in the log before;
* a timeline that a branch points to, or in which another begins, is not deleted anywhere;
* no compute starts on a timeline that a majority of its safekeepers does not have;
* a generation of a timeline's safekeepers is one set of them (more of them: ``safekeepers.py``);
* a control plane lets a pageserver forget a tenant only when it was attached elsewhere in the generation that this control
  plane knows of, and when no compute that ran then still reads from there.

And when nothing breaks any more: see ``unrest``.
"""

import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from neon_services.control_plane.state.log import ENTRIES, SNAPSHOTS
from neon_services.control_plane.state.merge_patch import Document, apply_patch
from neon_services.control_plane.state.model import Project, State
from simulation.bucket import Bucket
from simulation.control_plane.nodes import ComputeHost, Node
from simulation.control_plane.safekeepers import Name, is_quorum, sets_of

if TYPE_CHECKING:
    from simulation.control_plane.pageservers import Pageserver
    from simulation.control_plane.process import Process
    from simulation.control_plane.world import World


class LogBucket(Bucket):
    """The bucket of the log. ``landed`` hears of every object."""

    landed: Callable[[str, bytes], None]

    def store(self, key: str, content: bytes) -> None:
        self.landed(key, content)
        super().store(key, content)


class Judge:
    """Tracks the decisions in the log, and checks that all nodes obey them."""

    def __init__(self, world: "World") -> None:
        self.world = world
        self.states = [State()]  #: by the number of the last entry
        self._documents: list[Document] = [{}]
        self._entries = [""]  # the names of each entry's decisions
        self._attached: dict[tuple[str, int], Pageserver] = {}
        self._attached_s: dict[tuple[str, int], float] = {}  # when that was
        self._memberships: dict[tuple[Name, int], Any] = {}
        self._decisions: dict[str, bool] = {}  # whether each has landed
        world.bucket.landed = self.landed

    @property
    def state(self) -> State:
        """Return the newest decided state."""
        return self.states[-1]

    def was(self, since: int, holds: Callable[[State], bool]) -> bool:
        """Return whether the condition holds in any state from entry ``since`` on."""
        return any(holds(state) for state in self.states[since:])

    def shared_an_entry(self, since: int, what: str) -> bool:
        """Whether a later entry has several decisions of this name. The log then shows only the result of the last one."""
        return any(entry.count(f"{what} (decision") > 1 for entry in self._entries[since + 1 :])

    def project_of(self, tenant: str) -> Project | None:
        """A tenant's project; None when it is gone, or to go."""
        found = next((project for project in self.state.projects.values() if project.tenant == tenant), None)
        return None if found is None or found.deleting else found

    # -- the log

    def name_decision(self, what: str) -> str:
        """A unique name, by which the entries of all its attempts are recognised."""
        name = f"{what} (decision {len(self._decisions)})"
        self._decisions[name] = False
        return name

    def landed(self, key: str, content: bytes) -> None:
        """An object lands in the bucket."""
        body = json.loads(content)["body"]
        number = int(key.rpartition("/")[2].removesuffix(".json"))
        if key.startswith(SNAPSHOTS):
            if body["number"] >= len(self.states) or body["document"] != self._documents[body["number"]]:
                self.world.fail("a snapshot is what the entries make", "%s is not", key)
            return
        assert key.startswith(ENTRIES)
        if self.world.bucket.objects.get(key, content) != content:
            self.world.fail("an entry never changes", "%s was replaced: %s", key, body["what"])
        if number < len(self.states):
            return
        if number > len(self.states):
            self.world.fail("an entry never changes", "%s leaves a gap behind entry %d", key, len(self.states) - 1)
        for what in filter(self._decisions.__contains__, body["what"].split("\n")):
            if self._decisions[what]:
                self.world.fail("a decision lands once", "%s repeats %s", key, what)
            self._decisions[what] = True
        self._documents.append(apply_patch(self._documents[-1], body["patch"]))
        self._entries.append(body["what"])
        self.states.append(msgspec.convert(self._documents[-1], State, str_keys=True))
        self.world.trace("entry %d by %s: %s", number, body["by"], body["what"])
        self._check_state(self.states[-2], self.states[-1])
        self.world.decided(body["by"])

    def _check_state(self, before: State, now: State) -> None:
        for project_id, project in now.projects.items():
            for invariant, text in self._problems(project, before.projects.get(project_id)):
                self.world.fail(invariant, "project %s: %s", project_id, text)

    @staticmethod
    def _problems(project: Project, before: Project | None) -> Iterator[tuple[str, str]]:
        """Invariants that do not hold in a state, and why."""
        branches = project.branches.values()
        if [branch.default for branch in branches].count(True) != 1:
            yield "a project has one default branch", "it has none, or several"
        if len({branch.name for branch in branches}) < len(branches):
            yield "a name is one branch's", "two branches have the same one"
        if len({branch.timeline for branch in branches}) < len(branches):
            yield "a timeline is one branch's", "two branches point to the same one"
        there = [timeline for timeline in project.timelines.values() if not timeline.deleted_at]
        needed = {branch.timeline for branch in branches} | {timeline.ancestor for timeline in there}
        if not project.deleting and (lost := needed - project.timelines.keys() - {""}):
            yield "needed timelines stay", f"timeline {min(lost)} is not in the log any more"
        endpoints = Counter(endpoint.branch for endpoint in project.endpoints.values())
        if any(count > 1 for count in endpoints.values()) or endpoints.keys() - project.branches.keys():
            yield "a branch has one read-write endpoint", "one has two, or an endpoint has no branch"
        if before is not None:
            if project.tenant != before.tenant:
                yield "a project stays its tenant", "it became another one"
            if project.generation < before.generation:
                yield "generations grow", f"from {before.generation} to {project.generation}"
            if project.pageserver != before.pageserver and project.generation == before.generation:
                yield "generations grow", f"it moved and is still in generation {project.generation}"

    def check_no_return(self, first: int) -> None:
        """Check that, from state number ``first`` on, no project returns to a pageserver that it has left."""
        for project_id in self.state.projects:
            places = (state.projects[project_id].pageserver for state in self.states[first:])
            if len(way := [place for place, _ in itertools.groupby(places)]) > len(set(way)):
                self.world.fail("work never moves back and forth", "project %s was on the pageservers %s", project_id, way)

    def check_passwords(self) -> None:
        """Check that the passwords in the log are those in the data, on each branch without a pending change."""
        for project in self.state.projects.values():
            for branch in project.branches.values():
                if not branch.catalog_changes and branch.takeover is None:
                    real = self.world.roles[branch.timeline].verifiers
                    for name, role in branch.roles.items():
                        if real.get(name, role.verifier) != role.verifier:
                            self.world.fail("a stored password logs in", "not that of %s on branch %s", name, branch.name)

    def check_process(self, process: "Process") -> None:
        """A control plane has the state that the log says."""
        if process.log.number >= len(self.states) or process.log.state != self.states[process.log.number]:
            self.world.fail("control planes agree", "%s has another state after entry %d", process.host, process.log.number)

    # -- what nodes do

    def attached(self, node: "Pageserver", tenant: str, generation: int) -> None:
        """Check a pageserver's attachment of a tenant."""
        holder = self._attached.setdefault((tenant, generation), node)
        if holder is not node:
            text = "%s attaches tenant %s with generation %d, which %s has"
            self.world.fail("a generation has one pageserver", text, node, tenant, generation, holder)
        project = self.project_of(tenant)
        if project is not None and project.generation < generation:
            self.world.fail("a generation has one pageserver", "%s got generation %d before the log", node, generation)
        self._attached_s.setdefault((tenant, generation), self.world.clock.now)

    def sent_away(self, process: "Process", pageserver: str, tenant: str) -> None:
        """Check a control plane's request that a pageserver detach a tenant."""
        project = next((project for project in process.log.state.projects.values() if project.tenant == tenant), None)
        if project is None or project.deleting:
            return
        world, since = self.world, self._attached_s.get((tenant, project.generation))
        if since is None or pageserver == f"ps{project.pageserver}":
            text = "%s lets %s forget tenant %s, which nobody has in generation %d"
            world.fail("the new pageserver comes first", text, process.host, pageserver, tenant, project.generation)
            return
        for endpoint_id, endpoint in project.endpoints.items():
            host = world.nodes[endpoint.compute_host]
            assert isinstance(host, ComputeHost)
            untold = endpoint_id in host.running and host.configured_s[endpoint_id] < since
            if untold and f"@{pageserver}:" in host.endpoints[endpoint_id]["pageserver_connstring"]:
                text = "%s lets %s forget tenant %s, from which %s reads"
                world.fail("computes know the new pageserver", text, process.host, pageserver, tenant, endpoint_id)

    def timeline_deleted(self, node: Node, tenant: str, timeline: str) -> None:
        """Check a request that a node delete a timeline."""
        project = self.project_of(tenant)
        if project is None:
            return
        recoverable = [deleted.branch for deleted in project.deleted_branches.values()]
        if any(branch.timeline == timeline for branch in (*project.branches.values(), *recoverable)):
            self.world.fail("needed timelines stay", "%s deletes timeline %s of a branch", node, timeline)
        if any(timeline in branch.former_timelines for branch in (*project.branches.values(), *recoverable)):
            self.world.fail("needed timelines stay", "%s deletes timeline %s of a branch's history", node, timeline)
        if any(other.ancestor == timeline and not other.deleted_at for other in project.timelines.values()):
            self.world.fail("needed timelines stay", "%s deletes timeline %s, in which others begin", node, timeline)

    def tenant_deleted(self, node: Node, tenant: str) -> None:
        """Check a request that a node delete all data of a tenant."""
        if self.project_of(tenant) is not None:
            self.world.fail("needed timelines stay", "%s deletes tenant %s", node, tenant)

    def configured(self, name: Name, mconf: Any) -> None:
        """Check a membership configuration that a safekeeper receives."""
        known = self._memberships.setdefault((name, mconf["generation"]), mconf)
        if sets_of(known) != sets_of(mconf):
            text = "timeline %s has two of generation %d: %s and %s"
            self.world.fail(
                "a generation is one membership", text, name[1], mconf["generation"], sets_of(known), sets_of(mconf)
            )

    def may_start(self, host: ComputeHost, spec: Any) -> bool:
        """Whether a compute can start: it may have been asked for before its timeline was deleted, or moved."""
        tenant, timeline = spec["tenant_id"], spec["timeline_id"]
        there = {x.number: x.timelines[tenant, timeline] for x in self.world.safekeepers if (tenant, timeline) in x.timelines}
        mconf = max((copy.mconf for copy in there.values()), key=lambda found: found["generation"], default=None)
        if mconf is not None and is_quorum(set(there), mconf):
            return True
        lost = {x.number for x in self.world.safekeepers if (tenant, timeline) in x.lost}
        if mconf is not None and is_quorum(there.keys() | lost, mconf):
            return False  # created as it should be, and one disk went before the safekeeper that was away came back
        project = self.project_of(tenant)
        needed = project is not None and any(branch.timeline == timeline for branch in project.branches.values())
        if needed and not (mconf is not None and mconf["new_members"]) and not self.world.lost:
            text = "%s starts on timeline %s, which only safekeepers %s have"
            self.world.fail("computes start where safekeepers are", text, host, timeline, set(there))
        return False

    def may_lose_disk(self) -> bool:
        """Return whether a safekeeper may lose its disk without data loss, because all that lost one have their timelines
        again.
        """
        timelines = [
            (self.world.safekeepers[number - 1], (project.tenant, timeline_id))
            for project in self.state.projects.values()
            for timeline_id, timeline in project.timelines.items()
            if not timeline.deleted_at
            for number in timeline.safekeepers
        ]
        return not self.world.lost and all(name in safekeeper.timelines for safekeeper, name in timelines)

    # -- at rest

    def unrest(self) -> str | None:
        """Return the first difference between the log and the nodes, which must all answer.

        Return None if the nodes have exactly what the log wants.
        """
        return next(self._differences(), None)

    def _differences(self) -> Iterator[str]:
        world = self.world
        tenants = {project.tenant: project for project in self.state.projects.values()}
        for project_id, project in self.state.projects.items():
            yield from (f"project {project_id}: {text}" for text in self._unfinished(project))
        for pageserver in world.pageservers:
            for tenant, attachment in pageserver.tenants.items():
                owner = tenants.get(tenant)
                if owner is None or owner.pageserver != pageserver.number:
                    yield f"{pageserver} still has tenant {tenant}"
                elif attachment.timelines.keys() != owner.timelines.keys():
                    yield f"{pageserver} has other timelines of tenant {tenant}"
                elif attachment.generation != owner.generation or attachment.mode != "AttachedSingle":
                    yield f"{pageserver} has tenant {tenant} in {attachment.mode} {attachment.generation}"
        for safekeeper in world.safekeepers:
            for tenant, timeline in safekeeper.timelines:
                known = tenants[tenant].timelines.get(timeline) if tenant in tenants else None
                if known is None or safekeeper.number not in known.safekeepers:
                    yield f"{safekeeper} still has timeline {timeline}"
        for host in world.compute_hosts:
            yield from self._differences_of_endpoints(host)
        load = {i: sum(project.pageserver == i for project in tenants.values()) for i in self.state.pageservers}
        movable = [load[project.pageserver] for project in tenants.values() if not project.placed]
        if not world.profile.wal_rates and max(movable, default=0) > min(load.values()) + 1:
            yield f"pageservers are not evenly full: {load}"

    def _unfinished(self, project: Project) -> Iterator[str]:
        world = self.world
        if project.deleting:
            yield "it is still there"
        if project.attached_generation != project.generation or project.former_pageservers or project.departed:
            yield f"generation {project.generation} is not settled"
        if project.tenant not in world.pageservers[project.pageserver - 1].tenants:
            yield "it is not attached"
        # A deleted project has no computes, so its changes of roles and databases go on only when it is recovered.
        paused = {i for branch in project.branches.values() for i in branch.awaited()} if project.recoverable_until else set()
        if any(not operation.finished_at for i, operation in project.operations.items() if i not in paused):
            yield "an operation is not finished"
        for timeline_id, timeline in project.timelines.items():
            members = [world.safekeepers[number - 1] for number in timeline.safekeepers]
            absent = [member for member in members if (project.tenant, timeline_id) not in member.timelines]
            if absent or not timeline.ready or timeline.safekeepers_missing:
                yield f"timeline {timeline_id} is not everywhere"
            if timeline.wanted_safekeepers or timeline.new_safekeepers or timeline.former_safekeepers:
                yield f"the members of timeline {timeline_id} are changing"
        if unwanted := project.unwanted_timelines():
            yield f"timeline {unwanted[0]} is still there"

    def _differences_of_endpoints(self, host: ComputeHost) -> Iterator[str]:
        for endpoint_id, spec in host.endpoints.items():
            project = self.state.projects.get(spec["project_id"])
            endpoint = None if project is None else project.endpoints.get(endpoint_id)
            if project is None or endpoint is None or endpoint.compute_host != host.name:
                yield f"{host} still has endpoint {endpoint_id}"
            elif endpoint_id in host.running:
                if spec["timeline_id"] != project.branches[endpoint.branch].timeline:
                    yield f"endpoint {endpoint_id} runs on a timeline that its branch has left"
                if spec["pageserver_connstring"] != f"postgresql://no_user@ps{project.pageserver}:6400":
                    yield f"endpoint {endpoint_id} reads from a pageserver that does not have its tenant any more"
                if spec["configuration_version"] != endpoint.version:
                    yield f"endpoint {endpoint_id} runs with old settings"

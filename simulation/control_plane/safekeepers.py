"""A model of safekeepers: who has which timeline, under which membership, and how many commits are in it.

Computes write through it. Invariants: a generation of a timeline's membership is one set of members; whoever can write finds
all commits that were acknowledged; and nobody deletes a copy as a former member's before a majority follows the new membership.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from simulation.control_plane.nodes import Node, Refusal

if TYPE_CHECKING:
    from simulation.control_plane.world import World

Name = tuple[str, str]  # tenant and timeline
_FIRST_LSN = 0x9000000
_SLOW = 0.3  # share of the members that get a commit later, when a quorum has it without them


def _lsn(commits: int) -> str:
    return f"0/{_FIRST_LSN + commits:X}"


def sets_of(mconf: Any) -> list[set[int]]:
    """The members, and the new ones if they change: a decision needs a majority of each."""
    return [{member["id"] for member in members} for members in (mconf["members"], mconf["new_members"]) if members]


def is_quorum(numbers: set[int], mconf: Any) -> bool:
    """Whether these safekeepers can decide."""
    return all(len(numbers & members) > len(members) // 2 for members in sets_of(mconf))


@dataclass(slots=True)
class Copy:
    """A timeline at one safekeeper."""

    mconf: Any
    commits: int = 0
    term: int = 1

    @property
    def generation(self) -> int:
        """Return the generation of this copy's membership."""
        return int(self.mconf["generation"])


class Safekeeper(Node):
    """A safekeeper that holds timelines, and remembers its former timelines for a while."""

    def __init__(self, world: "World", number: int) -> None:
        super().__init__(world, f"sk{number}")
        self.number = number
        self.timelines: dict[Name, Copy] = {}
        self.lost: set[Name] = set()  # with a disk
        self._deleted: set[Name] = set()
        #: The generation last confirmed, also if the disk was lost since: the control plane cannot know that in time.
        self.confirmed: dict[Name, int] = {}
        self._excluded: dict[Name, int] = {}  # in which generation

    def ended(self) -> None:
        self._deleted.clear()

    def lose_disk(self) -> None:
        self.lost.update(self.timelines)
        self.timelines.clear()
        self._deleted.clear()
        self._excluded.clear()

    def catch_up(self) -> None:
        """Get what the others have, also when no compute sends it."""
        there = [safekeeper for safekeeper in self.world.safekeepers if safekeeper.up]
        for name, copy in self.timelines.items() if self.up else ():
            copy.commits = max(other.timelines[name].commits for other in there if name in other.timelines)

    def handle(self, method: str, path: list[str], body: Any) -> Any:
        match method, path:
            case "GET", ["tenant", "timeline"]:
                return [{"tenant_id": tenant, "timeline_id": timeline} for tenant, timeline in self.timelines]
            case "POST", ["tenant", "timeline"]:
                return self._add((body["tenant_id"], body["timeline_id"]), Copy(body["mconf"]))
            case "POST", ["pull_timeline"]:
                return self._pull((body["tenant_id"], body["timeline_id"]), body)
            case _, ["tenant", tenant, "timeline", timeline, *rest]:
                return self._handle_timeline(method, (tenant, timeline), rest, body)
        raise Refusal(404, "not found")

    def _handle_timeline(self, method: str, name: Name, path: list[str], body: Any) -> Any:
        copy, world = self.timelines.get(name), self.world
        match method, path:
            case "GET", ["offloaded_wal"]:
                return {"end_lsn": _lsn(world.offloaded[name]) if name in world.offloaded else "0/0"}
            case "POST", ["restore"]:
                return self._restore(name, body)
            case "PUT", ["exclude"]:
                return self._exclude(name, body)
            case "DELETE", []:
                world.judge.timeline_deleted(self, *name)
                self._deleted.add(name)
                return {"dir_existed": self.timelines.pop(name, None) is not None}
            case _ if copy is None:
                raise Refusal(404, "not found")
            case "PUT", ["membership"]:
                previous = copy.mconf
                self._follow(name, copy, body)
                return {"previous_conf": previous, "current_conf": copy.mconf}
            case "POST", ["term_bump"]:
                copy.term = max(copy.term, body["term"])
                return None
            case "GET", []:
                acceptor, lsn = {"term": copy.term, "epoch": 1}, _lsn(copy.commits)
                positions = {"flush_lsn": lsn, "commit_lsn": lsn, "timeline_start_lsn": _lsn(0)}
                return {"mconf": copy.mconf, "acceptor_state": acceptor, **positions}
        raise Refusal(404, "not found")

    def _follow(self, name: Name, copy: Copy, mconf: Any) -> None:
        """Take a newer membership. Raises Refusal."""
        self.world.judge.configured(name, mconf)
        if mconf["generation"] < copy.generation:
            raise Refusal(409, f"{self} follows generation {copy.generation}")
        if self.number not in set().union(*sets_of(mconf)):
            raise Refusal(403, f"{self} is not a member")
        copy.mconf = mconf
        self.confirmed[name] = mconf["generation"]

    def _add(self, name: Name, copy: Copy) -> None:
        if name in self.timelines:
            return
        if name in self._deleted or self._excluded.get(name, -1) >= copy.generation:
            raise Refusal(409, f"timeline {name[1]} was deleted")
        self._follow(name, copy, copy.mconf)
        self.timelines[name] = copy

    def _pull(self, name: Name, body: Any) -> None:
        urls, mconf = body["http_hosts"], body["mconf"]
        if name in self.timelines:
            self._follow(name, self.timelines[name], mconf)
            return
        others = [self.world.nodes[url.split("/")[2].split(":")[0]] for url in urls]
        there = [x.timelines[name] for x in others if isinstance(x, Safekeeper) and x.up and name in x.timelines]
        if len(there) < (len(others) if body.get("require_all_hosts") else max(len(others) - 1, 1)):
            raise Refusal(412, "too few of the others have it")
        if max(copy.generation for copy in there) > mconf["generation"]:
            raise Refusal(409, "the others follow a newer generation")
        self._add(name, Copy(mconf, max(copy.commits for copy in there), max(copy.term for copy in there)))
        self.world.stats.pulls += 1

    def _exclude(self, name: Name, mconf: Any) -> Any:
        copy = self.timelines.get(name)
        if copy is not None:
            if copy.generation > mconf["generation"]:
                raise Refusal(409, f"{self} follows generation {copy.generation}")
            follow = {x.number for x in self.world.safekeepers if x.confirmed.get(name, -1) >= mconf["generation"]}
            if not is_quorum(follow, mconf) and not self.world.lost:
                text = "%s forgets timeline %s, and of the members of generation %d only %s follow it"
                self.world.fail("former members stay until the new ones work", text, self, name[1], mconf["generation"], follow)
            self.world.stats.exclusions += 1
        self._excluded[name] = max(self._excluded.get(name, 0), mconf["generation"])
        return {"dir_existed": self.timelines.pop(name, None) is not None}

    def _restore(self, name: Name, body: Any) -> Any:
        kept = self.world.offloaded.get(name, 0)
        if body.get("survivor"):
            copy = self.timelines[name]
            replaced, copy.commits = copy.commits < kept, max(copy.commits, kept)
            return {"kept_lsn": _lsn(copy.commits), "replaced": replaced}
        if name not in self.timelines:
            longer = [x for x in self.world.safekeepers if name in x.timelines and x.timelines[name].commits > kept]
            if longer:
                text = "%s takes timeline %s from the bucket, though %s has more of it"
                self.world.fail("nothing is made empty over what was there", text, self, name[1], longer[0])
            self._add(name, Copy(body["mconf"], kept))
        return {"kept_lsn": _lsn(kept), "replaced": False}


def commit(world: "World", spec: Any) -> bool:
    """A compute writes to those members that it was told of and reaches; whether the commit is acknowledged."""
    name = spec["tenant_id"], spec["timeline_id"]
    told = {netloc.split(":")[0] for netloc in spec["safekeeper_connstrings"]}
    reached = {x.number: x.timelines[name] for x in world.safekeepers if x.name in told and x.up and name in x.timelines}
    if not reached:
        return False
    mconf = max((copy.mconf for copy in reached.values()), key=lambda found: found["generation"])
    members = {number: copy for number, copy in reached.items() if number in set().union(*sets_of(mconf))}
    if not is_quorum(set(members), mconf):
        return False
    commits = max(copy.commits for copy in members.values())
    if commits < world.commits[name]:
        text = "a quorum of timeline %s has %d commits, and %d were acknowledged"
        world.fail("no commit is lost", text, name[1], commits, world.commits[name])
    for number in list(members):
        if world.random.random() < _SLOW and is_quorum(members.keys() - {number}, mconf):
            del members[number]
    for copy in members.values():
        copy.mconf, copy.commits = mconf, commits + 1
    world.commits[name] = commits + 1
    world.stats.commits += 1
    return True

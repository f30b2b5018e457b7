"""Random requests to the public API against a model: no request destroys history within its retention.

The model knows what each branch held at each moment. Garbage collection and compaction run after every request. At the end,
and now and then before it, the test reads those moments again. NEON_HISTORY_STEPS sets the length of a longer run.
"""

import os
import random
import time
import urllib.error
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime

import pytest

from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject, now, refusal_of
from tests.support.control_plane_support import Whole, running_whole

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

STEPS = int(os.environ.get("NEON_HISTORY_STEPS", "40"))
DAY_S = 86400
READ = "select n from t order by n"


class ShortLeases(Whole):
    """With the default of ten minutes, leases would keep garbage collection from removing anything."""

    def write_pageserver_config(self):
        super().write_pageserver_config()
        with (self.base / "pageserver" / "pageserver.toml").open("a") as settings:
            settings.write("lsn_lease_length = '5s'\n")


@dataclass
class Branch:
    parent: str | None
    rows: tuple
    past: list = field(default_factory=list)  # pairs of a moment and the rows of that moment
    is_deleted: bool = False


class Model:
    def __init__(self, whole, retention_s, chance):
        self.whole, self.retention_s, self.chance, self.seen, self.serial = whole, retention_s, chance, Counter(), 0
        self.project = ApiProject(whole, history_retention_seconds=retention_s)
        self.project.sql("create table t (n int)")
        self.branches, self.snapshots, self.idle_days = {self.project.main: Branch(None, ())}, {}, 0
        self.write(self.project.main)

    def fresh(self):
        self.serial += 1
        return self.serial

    def living(self):
        return [i for i, branch in self.branches.items() if not branch.is_deleted]

    def pick(self):
        return self.chance.choice(self.living())

    def is_retained(self, moment):
        return time.time() - datetime.fromisoformat(moment).timestamp() < self.retention_s

    def call(self, method, path, body=None, moment=None):
        """The answer, or None if the API has rightly refused a moment that has expired."""
        try:
            answer = self.project.api(method, path, body)
        except urllib.error.HTTPError as error:
            assert moment and error.code == 422 and not self.is_retained(moment), (moment, refusal_of(error))
            self.seen["expired"] += 1
            return None
        wait_until(self.has_settled, "the operations to end")
        return answer

    def has_settled(self):
        operations = self.project.api("GET", f"{self.project.path}/operations")["operations"]
        assert not [operation for operation in operations if operation["status"] == "failed"]
        return all(operation["status"] == "finished" for operation in operations)

    def moment_of(self, branch):
        """A moment of the branch's past with its rows, or None for the present."""
        model = self.branches[branch]
        return self.chance.choice([*model.past, (None, model.rows)])

    def with_endpoint(self, branch):
        if not self.project.api("GET", f"{self.project.of(branch)}/endpoints")["endpoints"]:
            self.project.add_endpoint(branch)
        return branch

    # -- the requests

    def write(self, branch=None):
        branch, n = self.with_endpoint(branch or self.pick()), self.fresh()
        model = self.branches[branch]
        assert tuple(n for (n,) in self.project.sql(READ, branch=branch)) == model.rows
        self.project.sql(f"insert into t values ({n})", branch=branch)
        model.rows += (n,)
        model.past.append((now(), model.rows))

    def create(self):
        parent = self.pick()
        moment, rows = self.moment_of(parent)
        body = {"branch": {"parent_id": parent, "parent_timestamp": moment}}
        if made := self.call("POST", f"{self.project.path}/branches", body, moment):
            self.branches[made["branch"]["id"]] = Branch(parent, rows)
            self.write(made["branch"]["id"])

    def restore(self, branch=None, source=None):
        branch = branch or self.pick()
        model, source = self.branches[branch], source or self.chance.choice([branch, self.pick()])
        moment, rows = self.moment_of(source)
        has_children = any(self.branches[i].parent == branch for i in self.living())
        name = f"kept{self.fresh()}" if self.chance.random() < (0.7 if source == branch or has_children else 0.2) else None
        body = {"source_branch_id": source, "source_timestamp": moment, "preserve_under_name": name}
        if self.call("POST", f"{self.project.of(branch)}/restore", body, moment):
            if name:
                parent = model.parent if model.parent in self.living() else None
                self.branches[self.project.branches()[name]["id"]] = Branch(parent, model.rows, [*model.past])
            model.rows = rows
            self.write(branch)

    def reset(self):
        """As neonctl does it, with the parent that the API names."""
        branch = self.pick()
        if parent := self.project.api("GET", self.project.of(branch))["branch"].get("parent_id"):
            self.call("POST", f"{self.project.of(branch)}/restore", {"source_branch_id": parent})
            self.branches[branch].rows = self.branches[parent].rows
            self.write(branch)

    def snapshot(self):
        branch = self.pick()
        made = self.call("POST", f"{self.project.of(branch)}/snapshot")
        self.snapshots[made["snapshot"]["id"]] = self.branches[branch].rows

    def restore_snapshot(self):
        if not self.snapshots:
            return
        snapshot, target, in_one_step = self.chance.choice(list(self.snapshots)), self.pick(), self.chance.random() < 0.4
        name = f"preview{self.fresh()}"
        body = {"name": name, "target_branch_id": target, "finalize_restore": in_one_step}
        made = self.call("POST", f"{self.project.path}/snapshots/{snapshot}/restore", body)["branch"]["id"]
        new, old = self.branches.setdefault(made, Branch(None, self.snapshots[snapshot])), self.branches[target]
        if not in_one_step:
            self.write(made)
            self.restore(made, made)
            self.call("POST", f"{self.project.of(made)}/finalize_restore", {})
            listed = self.project.api("GET", f"{self.project.path}/branches?include_deleted=true")["branches"]
            (preview,) = (found["id"] for found in listed if found["name"] == name)
            self.branches[preview] = Branch(None, new.rows, new.past, is_deleted=True)
        for other in self.branches.values():
            other.parent = made if other.parent == target else other.parent
        new.parent, new.past, old.parent = old.parent, [*old.past], None
        self.project.main = made if target == self.project.main else self.project.main
        self.write(made)

    def delete_snapshot(self):
        if self.snapshots:
            self.call("DELETE", f"{self.project.path}/snapshots/{self.snapshots.popitem()[0]}")

    def delete(self):
        parents = {self.project.main, *(self.branches[i].parent for i in self.living())}
        if leaves := [i for i in self.living() if i not in parents]:
            branch, is_hard = self.chance.choice(leaves), self.chance.random() < 0.3
            self.call("DELETE", self.project.of(branch) + "?hard_delete=true" * is_hard)
            self.branches[branch].is_deleted = True
            if is_hard:
                del self.branches[branch]

    def recover(self, branch=None):
        if deleted := [i for i, model in self.branches.items() if model.is_deleted]:
            branch = branch or self.chance.choice(deleted)
            self.call("POST", f"{self.project.of(branch)}/recover", {"name": f"recovered{self.fresh()}"})
            model = self.branches[branch]
            model.is_deleted, model.parent = False, model.parent if model.parent in self.living() else None

    def delete_and_recover_project(self):
        self.project.api("DELETE", self.project.path)
        self.call("POST", f"{self.project.path}/recover")

    def let_two_days_pass(self):
        """For the deleted branches only, whose times are in no WAL."""

        def age(state):
            for deleted in state.projects[self.project.id].deleted_branches.values():
                deleted.deleted_at -= 2 * DAY_S

        if (self.idle_days + 3) * DAY_S < self.retention_s:
            self.idle_days += 2
            self.whole.decide(age)

    # -- the checks

    def collect_garbage(self):
        tenant, _ = self.whole.branch_of(self.project.path, self.project.main)
        for timeline in self.whole.ask_pageserver("GET", f"/v1/tenant/{tenant}/timeline"):
            path = f"/v1/tenant/{tenant}/timeline/{timeline['timeline_id']}"
            try:
                self.whole.ask_pageserver("PUT", f"{path}/checkpoint?force_image_layer_creation=true")
                self.seen["layers removed"] += self.whole.ask_pageserver("PUT", f"{path}/do_gc", {"gc_horizon": 0})[
                    "layers_removed"
                ]
            except OSError:
                project = self.whole.state().projects[self.project.id]
                assert timeline["timeline_id"] not in project.timelines.keys() - project.unwanted_timelines()

    def check_parents(self):
        assert {found["id"]: found.get("parent_id") for found in self.project.branches().values()} == {
            i: self.branches[i].parent for i in self.living()
        }

    def read_again(self, branch, moment, rows):
        body = {"branch": {"parent_id": branch, "parent_timestamp": moment}, "endpoints": [{"type": "read_write"}]}
        if made := self.call("POST", f"{self.project.path}/branches", body, moment):
            assert tuple(n for (n,) in self.project.sql(READ, branch=made["branch"]["id"])) == rows, moment
            self.call("DELETE", f"{self.project.of(made['branch']['id'])}?hard_delete=true")
            self.seen["read again"] += 1

    def read_one_again(self):
        branch = self.pick()
        self.read_again(branch, *self.moment_of(branch))

    def read_everything_again(self):
        """The newest moments come first, before they expire. Branches that share a moment take turns."""
        for branch in [i for i, model in self.branches.items() if model.is_deleted]:
            self.recover(branch)
        holders = {}
        for branch, model in self.branches.items():
            for state in model.past:
                holders.setdefault(state, []).append(branch)
        for state in sorted(holders, reverse=True):
            self.read_again(self.chance.choice(holders[state]), *state)


@pytest.mark.parametrize("retention_s", [7 * DAY_S, 30])
def test_every_state_within_the_retention_can_be_read_again(retention_s):
    chance = random.Random(seeds.current() + retention_s)
    with running_whole("api-history", kind=ShortLeases) as whole:
        model = Model(whole, retention_s, chance)
        requests = [model.write, model.create, model.restore, model.reset, model.delete, model.read_one_again] * 2
        requests += [model.snapshot, model.restore_snapshot, model.delete_snapshot, model.recover]
        requests += [model.delete_and_recover_project, model.let_two_days_pass]
        for step in range(STEPS):
            if step % len(requests) == 0:
                chance.shuffle(requests)
            request = requests[step % len(requests)]
            print(request.__name__)
            request()
            model.check_parents()
            model.collect_garbage()
        model.read_everything_again()
    print(dict(model.seen))
    assert model.seen["read again"]

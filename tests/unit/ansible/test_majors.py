"""Several Postgres majors: what preflight refuses, what is offered, and when a branch is upgraded."""

import ast
import re

import pytest

from neon_services.ground import postgres_majors
from tests.unit.ansible.conftest import ROOT

GROUPS = {"all": ["cp", "ps", "c1", "c2"], "control_plane": ["cp"], "pageservers": ["ps"], "computes": ["c1", "c2"]}
SHOP = [{"name": "shop", "pg_versions": {"15": ["c1"]}}]
MAIN = {"id": "br-1", "project_id": "p", "name": "main", "default": True, "pg_version": 16}
WISH = {"state": "present", "name": "main", "pg_version": 17, "upgrade": False, "parent": None, "as_of": None}


@pytest.fixture
def rules(load):
    return load("filter_plugins/neon_postgres.py")


def answers(dropping=()):
    both, one = {"pg_versions": [15, 17], "pg_removed": []}, {"pg_versions": [17], "pg_removed": [15]}
    return {host: one if host in dropping else both for host in ("ps", "c1", "c2")}


@pytest.mark.parametrize(
    ("projects", "dropping", "refused", "why"),
    [
        (None, "", "", ""),
        ([], "ps c1 c2", "", ""),
        (SHOP, "c2", "", ""),
        (SHOP, "c1", "c1", "15 is in use by shop"),
        (SHOP, "ps c1 c2", "ps c1 c2", "15 is in use by shop"),
        ([], "ps c1", "ps", "lacks Postgres 15, which the compute host c2 offers"),
        (None, "c2", "c2", "no control plane has confirmed"),
        ([{"name": "of an earlier release"}], "c2", "c2", "no control plane has confirmed"),
    ],
)
def test_a_major_stays_where_it_is_needed(rules, projects, dropping, refused, why):
    listing = {"cp": {"__cluster_projects": {} if projects is None else {"json": projects}}}
    found = rules.problems(GROUPS, {host: {} for host in GROUPS["all"]} | listing, answers(dropping.split()))
    assert [problem.partition(":")[0] for problem in found] == refused.split()
    assert all(why in problem for problem in found)


@pytest.mark.parametrize(
    ("everywhere", "on_c2", "why"),
    [
        ("vector, rum", ["rum", "vector"], ""),
        (["pgvector"], ["pgvector"], "its name is vector"),
        (["timescale"], ["timescale"], "choose from"),
        (["rum"], None, "differs between cp and c2"),
    ],
)
def test_extensions_are_known_and_the_same_on_all_hosts(rules, everywhere, on_c2, why):
    hostvars = {host: {"neon_extensions": on_c2 if host == "c2" else everywhere} for host in GROUPS["all"]}
    assert [why in problem for problem in rules.problems(GROUPS, hostvars, answers())] == [True] * bool(why)


def test_without_a_control_plane_the_inventory_says_what_is_in_use(rules):
    tenants = {"neon_tenants": [{"id": "t", "pageserver": "ps", "timelines": [{"pg_version": 15}, {}]}]}
    hostvars = dict.fromkeys(GROUPS["all"], tenants)
    (problem,) = rules.problems(GROUPS | {"control_plane": []}, hostvars, answers(["ps", "c2"]))
    assert problem.startswith("ps: Postgres 15 is in use by t.")


@pytest.mark.parametrize(
    ("variables", "why"),
    [
        ({"postgres_versions": [14, 17]}, "from 15 to 19"),
        ({"postgres_versions": []}, "from 15 to 19"),
        ({"postgres_versions": 17.6}, "from 15 to 19"),
        ({"postgres_versions": "15, 17", "neon_machine": "cp"}, "differs between cp, ps"),
        ({"postgres_repository_url": "file:/srv/apt", "postgres_repository_key": "key.asc"}, "key is not a key"),
    ],
)
def test_a_bad_setting_gets_one_error(rules, variables, why):
    (problem,) = rules.problems(GROUPS, {host: {} for host in GROUPS["all"]} | {"ps": variables}, answers())
    assert why in problem


@pytest.mark.parametrize(
    ("project", "said"),
    [
        ({"pg_version": "17"}, ""),
        ({"pg_version": 16, "state": "absent"}, ""),
        ({"pg_version": 16}, "project shop"),
        ({"branches": [{"name": "next", "pg_version": 18}]}, "branch shop/next"),
    ],
)
def test_a_project_needs_a_major_that_a_compute_host_offers(rules, project, said):
    hostvars = {host: {"neon_projects": [{"name": "shop", **project}]} for host in GROUPS["all"]}
    found = rules.problems(GROUPS, hostvars, answers())
    assert [problem.partition(" in neon_projects")[0] for problem in found] == [f"pg_version of {said}"] * bool(said)
    assert rules.problems(GROUPS, hostvars, {"c1": answers()["c1"]}) == []  # the other one may offer it


def test_a_new_major_waits_for_every_pageserver(rules, load):
    premature = load("library/neon_nodes.py").premature
    known, desired = [{"pg_versions": [15]}], [{"pg_versions": [15, 17]}]
    hostvars = {host: {} for host in GROUPS["all"]}
    assert premature(known, desired, rules.on_all_pageservers(GROUPS, hostvars)) == {17}
    hostvars["ps"]["postgres_builds"] = [{"major": 15}, {"major": 17}]
    assert premature(known, desired, rules.on_all_pageservers(GROUPS, hostvars)) == set()


def test_each_host_gets_the_libraries_of_its_exact_builds(load):
    artifacts = load("filter_plugins/neon_artifacts.py")
    facts = {"distribution_release": "trixie", "architecture": "x86_64", "python_version": "3.13.5"}
    versions = {"a": ["17.6-1", "18.1-1"], "b": ["17.7-1"]}
    hostvars = {
        host: {"ansible_facts": facts, "postgres_builds": [{"major": int(one[:2]), "version": one} for one in some]}
        for host, some in versions.items()
    }
    wanted = artifacts.wanted(hostvars, hostvars)
    for host, some in versions.items():
        assert [item["postgres_version"] for item in artifacts.mine(wanted, hostvars[host])[3:]] == some


@pytest.mark.parametrize(
    ("wish", "body"),
    [
        ({"upgrade": True}, {"pg_version": 17, "finalize": True}),
        ({"upgrade": True, "name": "try"}, {"pg_version": 17, "name": "try"}),
        ({"upgrade": True, "pg_version": 16}, None),
        ({"upgrade": True, "state": "absent"}, None),
        ({"name": "try", "pg_version": 16}, None),
    ],
)
def test_the_upgrade_that_is_due(load, wish, body):
    assert load("library/neon_branch.py").plan_upgrade([MAIN], WISH | wish) == (body and (MAIN, body))


@pytest.mark.parametrize(
    ("wish", "why"),
    [
        ({}, "add upgrade: true"),
        ({"upgrade": True, "pg_version": 15}, "cannot be downgraded"),
        ({"name": "try", "pg_version": 15}, "its parent has Postgres 16"),
        ({"name": "try", "as_of": "1h"}, "as_of needs"),
    ],
)
def test_an_upgrade_is_refused(load, wish, why):
    with pytest.raises(load("module_utils/neon_http.py").ApiError, match=why):
        load("library/neon_branch.py").plan_upgrade([MAIN], WISH | wish)


def test_locales_are_selected_once_in_any_spelling(load):
    missing_lines = load("library/neon_locales.py").missing_lines
    supported = "de_DE.UTF-8 UTF-8\nen_IN UTF-8\nen_US.UTF-8 UTF-8\nen_US ISO-8859-1\n"
    selected = "de_DE.UTF-8 UTF-8\n# en_US.UTF-8 UTF-8\n"
    names = ["en_US.utf8", "en_US.UTF-8", "de_DE.UTF-8", "en_IN.UTF-8", "C.UTF-8"]
    assert missing_lines(names, supported, selected) == ["en_IN UTF-8", "en_US.UTF-8 UTF-8"]
    with pytest.raises(ValueError, match="unknown locale en_XX"):
        missing_lines(["en_XX"], supported, selected)


@pytest.mark.parametrize(
    "path", ["roles/postgres/defaults/main.yml", "roles/compute/defaults/main.yml", "inventory/single-node/group_vars/all.yml"]
)
def test_defaults_take_the_major_of_each_release(load, path):
    majors = ast.literal_eval(re.search(r"\{'\w+': \d+.*?\}", (ROOT / path).read_text())[0])
    assert {"bookworm": 15} | majors == load("module_utils/neon_majors.py").OF_RELEASE


def test_init_proposes_the_newest_released_major_on_which_computes_are_verified(load):
    majors = load("module_utils/neon_majors.py")
    assert majors.NEWEST_RELEASED == postgres_majors.NEWEST_RELEASED
    assert majors.NEWEST_RELEASED in postgres_majors.MAJORS and str(majors.NEWEST_RELEASED) in majors.SUPPORTED

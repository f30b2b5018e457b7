"""Mistakes in an inventory that used to show late in a run, or never."""

import os
import subprocess
from datetime import UTC, datetime

import pytest

from tests.unit.ansible.conftest import ROOT


@pytest.fixture
def check(load):
    return load("filter_plugins/neon_projects.py").problems


def shop(**branch):
    return [{"name": "shop", "branches": [{"name": "dev", **branch}]}]


@pytest.mark.parametrize(
    ("projects", "said"),
    [
        (
            shop(endpoint={"suspend_after_s": "5m"}),
            "suspend_after_s of the endpoint of branch shop/dev in neon_projects is '5m'",
        ),
        (shop(endpoint={"compute_units": "0,5"}), "is '0,5': use a number with a decimal point"),
        (shop(replicas=[{"name": "r", "pooler_enabled": "ja"}]), "of replica r of branch shop/dev"),
        (shop(replicas=["r"]), "use a list whose entries have a name"),
        (shop(endpoint={"suspend_timeout_seconds": 60}), "is unknown: a branch's endpoint has the keys compute_units, "),
        (shop(masking_rules=["email"]), "use a list of rules"),
        (shop(masking_rules=[{"table": "users", "column": "email"}]), "each with database_name"),
        (shop(endpoint={"suspend_after_s": False}), "or -1 for never"),
        (shop(endpoint={"suspend_after_s": 5}), "from 60 to 604800"),
        (shop(endpoint={"compute_units": 500}), "from 0.25 to 56"),
        (shop(replicas=[{"name": "r", "compute_units": 1, "min_compute_units": "4"}]), "use at most its compute_units, 1"),
        *((shop(as_of=moment), "or an age like 90m") for moment in ("1 hour ago", "1w", "2026-12-17 15:00")),
        (shop(pg_version=14), "a major from 15 to 19"),
        (shop(name=""), "a text that is not empty"),
        ([{"name": "shop", "history_retention_s": -1}], "at most 3,660 days"),
        ([{"name": "shop", "allowed_ips": "192.0.2.1; 192.0.2.2"}], "use a list like [10.0.0.0/8"),
        (shop(state="deleted"), "use present or absent"),
        (shop(compute_units=2), "would have no effect there: it belongs to a branch's endpoint or a replica"),
        ([{"name": "shop", "protected": True}], "it belongs to a branch"),
        (shop(endpoint={"pg_settings": {"archive_command": "true"}}), "has archive_command, which only a superuser may set"),
        (shop(replicas=[{"name": "r", "pg_settings": "wrok_mem=1MB"}]), "has wrok_mem"),
        (shop(name="main", state="absent"), "branch shop/main in neon_projects is absent, but it is the default branch"),
        (shop(parent="staging"), "parent of branch shop/dev in neon_projects is 'staging'"),
    ],
)
def test_a_mistake_is_named(check, projects, said):
    (problem,) = check(projects, [])
    assert said in problem


def test_what_the_modules_understand_is_accepted(check):
    assert check(shop(parent="main", protected="yes", endpoint={"suspend_after_s": "300", "compute_units": "0.5"}), []) == []
    assert check(shop(endpoint=None), []) == check(shop(endpoint={"pg_settings": {"TimeZone": "UTC"}}), []) == []
    for moment in ("0/16B3748", "90m", "2026-12-17T15:00:00Z", datetime(2026, 12, 17, tzinfo=UTC)):
        assert check(shop(as_of=moment, endpoint={"suspend_after_s": -1, "min_compute_units": 0}), []) == []
    assert check([{"name": "shop", "allowed_ips": "10.0.0.0/8,::1,192.0.2.1-192.0.2.9", "history_retention_s": 0}], []) == []


@pytest.mark.parametrize("existing", ["staging", "dev"])
def test_a_parent_need_not_be_in_the_inventory(check, existing):
    listing = [{"name": "shop", "project_id": "p", "placement": [{"branch": existing}]}]
    assert check(shop(parent="staging"), listing) == check(shop(parent="staging"), None) == []


def test_only_the_default_branch_cannot_be_absent(check):
    listing = [{"name": "shop", "project_id": "p", "placement": [{"branch": "main"}, {"branch": "dev", "default": True}]}]
    assert check(shop(name="main", state="absent"), listing) == []
    assert "it is the default branch" in check(shop(state="absent"), listing)[0]


def test_a_store_with_objects_is_no_new_cluster(load, tmp_path):
    """On new hosts after a disaster, the parents are in the bucket."""
    empty_store = load("library/neon_preflight.py").empty_store
    assert empty_store(None, str(tmp_path)) and not empty_store(None, "")
    (tmp_path / "filerldb2").mkdir()
    assert not empty_store(None, str(tmp_path))


def test_the_check_knows_every_key(load):
    levels = load("filter_plugins/neon_projects.py").KEYS
    assert {key for keys in levels.values() for key in keys} == set(load("filter_plugins/neon_names.py")._PROJECT_KEYS)


def test_only_compute_hosts_need_one_architecture(load):
    mixed = load("filter_plugins/neon_faults.py").mixed_architectures
    answers = {"a": {"architecture": "x86_64"}, "b": {"architecture": "aarch64"}, "skipped": {}}
    assert mixed(answers, ["a", "skipped", "unreachable"]) == []
    assert "b is aarch64 and a is x86_64" in mixed(answers, ["a", "b"])[0]


@pytest.mark.long
@pytest.mark.parametrize(("our_settings", "said"), [(True, "Completely failed to parse"), (False, "No host was read")])
def test_an_inventory_that_does_not_parse_fails_the_run(tmp_path, our_settings, said):
    (tmp_path / "hosts.yml").write_text("all:\n\thosts: {db1: {}}\n")
    environment = os.environ | ({} if our_settings else {"ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED": "false"})
    argv = ["ansible-playbook", "site.yml", f"--inventory={tmp_path}/hosts.yml"]
    done = subprocess.run(argv, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode != 0 and said in done.stderr + done.stdout

"""The production profile is what init.yml writes, and every test that deviates from it is listed with a twin."""

import json
import re

import jinja2
import pytest
import yaml

from tests import profile
from tests.shards import PARTS, REPOSITORY
from tests.stories.cluster import Cluster

TESTS = REPOSITORY / "tests"
_TURNS_OFF = re.compile(
    rf"\b({profile.JIT}|{profile.AUTOVACUUM}|{profile.PARALLEL})(?:_enabled)?[\"']?\s*(?:[=:]|\bto\b)\s*[\"']*(?:off|false|0)\b",
    re.IGNORECASE,
)
PLACES = [where for deviation in profile.DEVIATIONS for where in deviation.where.split()]


def test_the_profile_is_what_init_writes_for_production():
    jinja = jinja2.Environment(trim_blocks=True)
    jinja.filters["to_json"], jinja.tests["match"] = json.dumps, str.startswith
    answers = dict.fromkeys(("ssh_user", "zone", "s3_endpoint", "s3_region", "s3_bucket", "__init_backups"), "x")
    answers |= {"__init_servers": ["a"], "__init_production": True, "__init_floating_address": "192.0.2.1"}
    template = jinja.from_string((REPOSITORY / "playbooks/templates/hosts.yml.j2").read_text())
    written = yaml.safe_load(template.render(answers))["all"]["vars"]
    told = Cluster("new", {})
    assert written["mesh_network"] == told.variables["mesh_network"] == profile.MESH_NETWORK
    for variables in (written, told.variables):
        assert variables["neon_projects"][0]["branches"][0] == {"name": "main", "endpoint": profile.ENDPOINT}
        assert variables["proxy_floating_address"]
    assert told.suite == profile.RELEASE


@pytest.mark.parametrize(
    "text", ['jit="off"', "set jit to off", '"autovacuum": "off"', "autovacuum_enabled = false", f"-c {profile.PARALLEL}=0"]
)
def test_a_setting_that_is_turned_off_is_recognized(text):
    assert _TURNS_OFF.search(text)


def test_every_file_that_turns_a_default_of_postgres_off_is_listed():
    """Unit tests run no server, and a benchmark states its own method."""
    unlisted, needless = {}, {where for where in PLACES if where.endswith(".py")}
    for path in (*TESTS.rglob("*.py"), *TESTS.rglob("*.sql")):
        name = str(path.relative_to(TESTS))
        if not name.startswith(("unit/", "benchmarks/")):
            turned_off = {setting.lower() for setting in _TURNS_OFF.findall(path.read_text())}
            if missing := turned_off - profile.left_out_of(name):
                unlisted[name] = missing
            if turned_off or not profile.left_out_of(name) & {profile.JIT, profile.AUTOVACUUM, profile.PARALLEL}:
                needless.discard(name)
    assert (unlisted, needless) == ({}, set()), "correct DEVIATIONS in tests/profile.py"


def test_every_deviation_names_a_twin_that_exists():
    for deviation in profile.DEVIATIONS:
        assert deviation.reason and deviation.twin
        for twin in deviation.twin.split():
            file, _, function = twin.partition("::")
            assert f"def {function}(" in (TESTS / file).read_text() if function else twin in PARTS
            assert not profile.left_out_of(twin.replace("story-", "story:").replace(".", "-")) & {*deviation.without}


def test_every_listed_story_exists():
    source = "".join(path.read_text() for path in TESTS.glob("stories/*.py")).replace(".", "-")
    names = [where.removeprefix("story:") for where in PLACES if where.startswith("story:")]
    assert [name for name in names if f'"{name.removesuffix("*")}' not in source] == []


@pytest.mark.parametrize(("variables", "cores"), [({}, "32"), ({"NEON_CORES": "1"}, "1")])
def test_a_module_enters_the_image_of_the_profile_once(monkeypatch, variables, cores):
    def run_in_image(arguments, _packages):
        assert arguments == ["tests.aging", "--rounds=1"] and profile.os.environ["NEON_CORES"] == cores
        return 7

    monkeypatch.setattr(profile.os, "environ", dict(variables))
    monkeypatch.setattr(profile.os, "geteuid", lambda: 0)
    monkeypatch.setattr(profile, "stream_in_other_release", run_in_image)
    monkeypatch.setattr(profile.platform, "freedesktop_os_release", lambda: {"VERSION_CODENAME": "bookworm"})
    with pytest.raises(SystemExit, match="7"):
        profile.enter("tests.aging", ["--rounds=1"])
    profile.os.environ["NEON_RELEASE"] = "bookworm"
    profile.enter("tests.aging", [])

"""The production profile is what init.yml writes, and every test that deviates from it is listed with a twin."""

import json
import re

import jinja2
import pytest
import yaml

from tests.harness import profile
from tests.harness.shards import PARTS, REPOSITORY
from tests.stories.cluster import Cluster

TESTS = REPOSITORY / "tests"
#: The settings that can turn a part of the profile off, with the values that do so.
_OFF = r"(?:off|false|f|no|0)"
_SWITCHES = {
    profile.JIT: rf"jit{{between}}{_OFF}|jit_above_cost{{between}}-1",
    profile.AUTOVACUUM: rf"autovacuum(?:_enabled)?{{between}}{_OFF}",
    profile.PARALLEL: r"max_parallel_workers(?:_per_gather)?{between}0",
}
_BETWEEN = r"""["']?]?(?:\s*(?:[=:,]|%3D|\bto\b)\s*|\s+)["']*"""
_TURNS_OFF = {
    name: re.compile(rf"(?:\b|-c|%20)(?:{switch.format(between=_BETWEEN)})\b", re.IGNORECASE)
    for name, switch in _SWITCHES.items()
}
PLACES = [where for deviation in profile.DEVIATIONS for where in deviation.where.split()]


def turned_off_by(text):
    return {name for name, pattern in _TURNS_OFF.items() if pattern.search(text)}


def lacking(twin):
    """Return the parts of the profile that a part of the shards, or a test, does without."""
    if "::" in twin:
        return set()  # it turns on again what its file turns off
    if twin.startswith("story-"):  # its cluster is named by the whole rest, by the file of the story, or by its step
        name = twin.removeprefix("story-").replace(".", "-")
        named = (profile.left_out_of(f"story:{one}") for one in (name, name.partition("-")[2], name.partition("-")[0]))
        return next(filter(None, named), set())
    command = PARTS[twin].command
    modules = re.findall(r"(?:tests\.(?:oracles\.|harness\.)?|test-|-m (?=simulation))(\w+)", command)
    places = [*modules, *(f"oracles/{module}/server.py" for module in modules), *re.findall(r"tests/(\S+\.py)", command)]
    found = set().union(*map(profile.left_out_of, [*places, f"part:{twin}"]))
    return found | ({profile.DEBIAN_13} if "bookworm" in command else set())


def test_the_profile_is_what_init_writes_for_production():
    jinja = jinja2.Environment(trim_blocks=True)
    jinja.filters["to_json"], jinja.tests["match"] = json.dumps, str.startswith
    answers = dict.fromkeys(("ssh_user", "zone", "s3_endpoint", "s3_region", "s3_bucket", "__init_backups"), "x")
    answers |= {
        "__init_servers": ["a"],
        "__init_client_networks": [],
        "__init_production": True,
        "__init_floating_address": "192.0.2.1",
    }
    template = jinja.from_string((REPOSITORY / "playbooks/templates/hosts.yml.j2").read_text())
    written = yaml.safe_load(template.render(answers))["all"]["vars"]
    told = Cluster("new", {})
    assert written["mesh_network"] == told.variables["mesh_network"] == profile.MESH_NETWORK
    for variables, size in ((written, profile.SIZE), (told.variables, {})):
        assert variables["neon_projects"][0]["branches"][0] == {"name": "main", "endpoint": profile.ENDPOINT | size}
        assert variables["proxy_floating_address"]
    assert told.suite == profile.RELEASE


@pytest.mark.parametrize(
    "text",
    [
        *('jit="off"', "set jit to off", "set jit = no", 'settings["jit"] = "off"', "set_config('jit', 'off', false)"),
        *("-cjit=off", "options=-c%20jit%3Doff", "set jit_above_cost = -1"),
        *('"autovacuum": "off"', "autovacuum_enabled = false", "autovacuum_enabled = f", "pg_conftool set autovacuum off"),
        *(f"-c {profile.PARALLEL}=0", "set max_parallel_workers = 0"),
    ],
)
def test_a_setting_that_is_turned_off_is_recognized(text):
    assert len(turned_off_by(text)) == 1 and not turned_off_by(re.sub("off|false|no|= f|0|-1", "on", text))


def test_every_file_that_turns_a_default_of_postgres_off_is_listed():
    """Unit tests run no server, and a benchmark states its own method."""
    unlisted, needless = {}, {where for where in PLACES if where.endswith(".py")}
    for path in (path for kind in ("py", "sql", "conf", "sh", "yml") for path in TESTS.rglob(f"*.{kind}")):
        name = str(path.relative_to(TESTS))
        if not name.startswith(("unit/", "benchmarks/")):
            turned_off = turned_off_by(path.read_text())
            if missing := turned_off - profile.left_out_of(name):
                unlisted[name] = missing
            if turned_off or not profile.left_out_of(name) & {profile.JIT, profile.AUTOVACUUM, profile.PARALLEL}:
                needless.discard(name)
    assert (unlisted, needless) == ({}, set()), "correct DEVIATIONS in tests/harness/profile.py"


@pytest.mark.parametrize(
    ("twin", "part"),
    [
        ("differential-seeds", profile.AUTOVACUUM),
        ("story-backups", profile.MESH),
        ("story-from-0.1.0", profile.STANDBY),
        ("suites-15", profile.DEBIAN_13),
        ("suites-16", profile.JIT),
    ],
)
def test_what_a_twin_lacks_is_known(twin, part):
    assert part in lacking(twin)


def test_every_deviation_names_a_twin_that_exists_and_has_what_it_lacks():
    for deviation in profile.DEVIATIONS:
        assert deviation.reason and deviation.twin
        for twin in deviation.twin.split():
            file, _, function = twin.partition("::")
            assert f"def {function}(" in (TESTS / file).read_text() if function else twin in PARTS
        assert not {*deviation.without}.intersection(*map(lacking, deviation.twin.split())), deviation.where


def test_every_listed_story_and_part_exists():
    assert {where.removeprefix("part:") for where in PLACES if where.startswith("part:")} <= PARTS.keys()
    source = "".join(path.read_text() for path in TESTS.glob("stories/*.py")).replace(".", "-")
    names = [where.removeprefix("story:") for where in PLACES if where.startswith("story:")]
    assert [name for name in names if f'"{name.removesuffix("*")}' not in source] == []


@pytest.mark.parametrize(("variables", "cores"), [({}, "32"), ({"NEON_CORES": "1"}, "1")])
def test_a_module_enters_the_image_of_the_profile_once(monkeypatch, variables, cores):
    def run_in_image(arguments, _packages):
        assert arguments == ["tests.oracles.aging", "--rounds=1"] and profile.os.environ["NEON_CORES"] == cores
        return 7

    monkeypatch.setattr(profile.os, "environ", dict(variables))
    monkeypatch.setattr(profile.os, "geteuid", lambda: 0)
    monkeypatch.setattr(profile, "stream_in_other_release", run_in_image)
    monkeypatch.setattr(profile.platform, "freedesktop_os_release", lambda: {"VERSION_CODENAME": "bookworm"})
    with pytest.raises(SystemExit, match="7"):
        profile.enter("tests.oracles.aging", ["--rounds=1"])
    profile.os.environ["NEON_RELEASE"] = "bookworm"
    profile.enter("tests.oracles.aging", [])

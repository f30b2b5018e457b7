"""What the compute agent decides without asking anybody."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from neon_services.compute.postgres_conf import make_postgres_settings
from neon_services.compute.spec import parse_config
from neon_services.compute_agent.cgroups import delegated_group, forbid_swap, limits
from neon_services.compute_agent.sizing import Machine
from neon_services.compute_agent.wanted import (
    EndpointFile,
    HostSettings,
    Wanted,
    parse_wanted,
    port_candidates,
    seconds_until_idle,
)
from neon_services.ground.errors import ConfigError
from tests.unit.compute_agent.support import SPEC, body


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("config", None),
        ("config", {"spec": []}),
        ("config", {"spec": {"cluster": {"settings": {"port": "1"}}}, "compute_ctl_config": {}}),
        ("pg_version", "15"),
        ("pg_version", True),
        ("compute_units", 0),
        ("compute_units", float("nan")),
        ("suspend_timeout_seconds", -2),
        ("suspend_timeout_seconds", 1.5),
    ],
)
def test_a_wrong_field_is_named(field: str, value: object) -> None:
    parse_wanted(body())
    with pytest.raises(ConfigError, match=field):
        parse_wanted(body(**{field: value}))


def test_the_timeout_has_a_default_and_can_be_never() -> None:
    timeouts = [parse_wanted(body(suspend_timeout_seconds=seconds)).idle_timeout_s for seconds in (0, -1, 7)]
    assert timeouts == [300, None, 7]


@pytest.mark.parametrize(
    ("now", "timeout_s", "left"), [(100, 60, 60), (130, 60, 30), (160, 60, 0), (999, 60, 0), (999, None, None)]
)
def test_time_until_suspension(now: float, timeout_s: int | None, left: float | None) -> None:
    assert seconds_until_idle(now, last_used=100, timeout_s=timeout_s) == left


def changed(**fields: Any) -> Wanted:
    """A request whose specification differs in these fields."""
    return parse_wanted(body(config={"spec": SPEC | fields}))


def test_only_what_a_running_compute_refuses_restarts_it() -> None:
    running = parse_wanted(body())
    for same in (changed(), changed(cluster={}), changed(safekeeper_connstrings=["127.0.0.1:1"])):
        assert not same.needs_restart(running)
    for other in (changed(timeline_id="33" * 16), parse_wanted(body(pg_version=17))):
        assert other.needs_restart(running)


def test_a_compute_does_not_go_back_to_former_safekeepers() -> None:
    running = changed(safekeepers_generation=3, safekeeper_connstrings=["127.0.0.1:3"])
    assert changed(safekeepers_generation=2, safekeeper_connstrings=["127.0.0.1:2"]).is_outdated(running)
    assert not changed(safekeepers_generation=3, pageserver_connstring="postgresql://no_user@h:2").is_outdated(running)


def test_the_file_is_compute_ctls_configuration_and_comes_back() -> None:
    host = HostSettings("10.0.0.7", Path("/pg"), tls=True)
    written = EndpointFile(parse_wanted(body()), 55436)
    text = written.text(host, Path("/sockets"))
    spec = parse_config(json.loads(text)).spec
    local = [spec.setting(name) for name in ("port", "listen_addresses", "unix_socket_directories", "ssl", "ssl_key_file")]
    assert local == ["55436", "10.0.0.7", "/sockets", "on", "/sockets/tls.pem"]
    assert EndpointFile.parse(text) == written
    for end in range(len(text)):
        with pytest.raises(ConfigError):
            EndpointFile.parse(text[:end])


def test_ports_are_kept_and_not_shared() -> None:
    assert next(port_candidates("ep-a", 100, 109, {100, 106})) == 109
    found = list(port_candidates("ep-a", 100, 103, {103, 106}))
    assert len(found) == len(set(found)) > 2000 and not {103, 106} & set(found)
    assert next(port_candidates("ep-a", 100, None, set())) != next(port_candidates("ep-b", 100, None, set()))
    assert list(port_candidates("ep-a", 65530, None, set())) == [65530]


def test_limits_of_a_control_group() -> None:
    assert limits(0.25) == {"cpu.max": "25000 100000", "memory.max": str(1 << 30)}


def test_swap_is_forbidden_where_the_kernel_accounts_for_it(tmp_path: Path) -> None:
    forbid_swap(tmp_path)
    assert not list(tmp_path.iterdir())
    (limit := tmp_path / "memory.swap.max").write_text("max")
    forbid_swap(tmp_path)
    assert limit.read_text() == "0"


def test_only_a_delegated_control_group_is_divided(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cgroup v2"):
        delegated_group("4:memory:/x\n", tmp_path)
    with pytest.raises(ConfigError, match="Delegate=yes"):
        delegated_group("0::/a.service\n", tmp_path)
    (tmp_path / "a.service").mkdir()
    (tmp_path / "a.service/cgroup.subtree_control").touch()
    assert delegated_group("4:memory:/x\n0::/a.service\n", tmp_path) == tmp_path / "a.service"
    assert delegated_group("0::/a.service/agent.start\n", tmp_path) == tmp_path / "a.service"


@pytest.mark.parametrize("limits_memory", [True, False])
def test_a_large_endpoint_gets_more_wal_between_checkpoints_also_without_cgroups(limits_memory):
    host = HostSettings("10.0.0.7", Path("/pg"), machine=Machine(32, 128 << 30), limits_memory=limits_memory)
    text = EndpointFile(replace(parse_wanted(body()), compute_units=8), 55436).text(host, Path("/sockets"))
    place = {"library": Path("/neon.so"), "pgdata": Path("/db"), "connstr_port": None, "disk_bytes": 1 << 40}
    written = make_postgres_settings(parse_config(json.loads(text)).spec, system_settings={}, **place).text
    assert "max_wal_size = '8192MB'" in written and ("neon.memory_limit" in written) == limits_memory

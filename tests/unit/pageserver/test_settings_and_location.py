"""pageserver.toml, identity.toml, config-v1 and index_part.json: what is accepted, and how the rest is refused."""

import json
import re
import sys
from pathlib import Path
from typing import Any

import pytest

import neon_services.pageserver
from neon_services.ground.errors import ConfigError, CorruptionError
from neon_services.ground.ids import TenantId
from neon_services.ground.tls import ClientTls, SslMode
from neon_services.pageserver.layers.layer_map import LayerMetadata
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_layout import parse_index_generation
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import KEY_MAX, format_key, parse_key
from neon_services.pageserver.location_config import (
    TENANT_CONF_IN_EFFECT,
    LocationConf,
    TenantConf,
    check_tenant_conf,
    parse_duration,
)
from neon_services.pageserver.main import main
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.settings import load_settings
from tests.harness.credentials import TokenKey

GOOD = "remote_storage = { local_path = '../remote' }\ncontrol_plane_emergency_mode = true\n"


def write(tmp_path: Path, toml: str = GOOD, identity: str = "id = 3\n") -> Path:
    (tmp_path / "pageserver.toml").write_text(toml)
    (tmp_path / "identity.toml").write_text(identity)
    return tmp_path


def test_defaults_are_neons(tmp_path: Path):
    settings = load_settings(write(tmp_path))
    assert settings.node_id == 3
    assert main(["-D", str(tmp_path), "--check-config"]) == 0 and len([*tmp_path.iterdir()]) == 2
    assert settings.listen_pg == ("127.0.0.1", 64000) and settings.listen_http == ("127.0.0.1", 9898)
    assert settings.wait_lsn_timeout_s == 300
    assert Path(settings.remote_storage["local_path"]) == tmp_path / "../remote"


@pytest.mark.parametrize(
    ("host_gb", "more", "cache_mb"),
    [
        (2, "", 64),
        (128, "", 2048),
        (1024, "", 8192),
        (128, "ephemeral_bytes_per_memory_kb = 16", 512),
        (128, "ephemeral_bytes_per_memory_kb = 0", 2048),
        (128, "page_cache_size = 8192", 64),
    ],
)
def test_the_page_cache_follows_the_host_unless_it_is_set(tmp_path, monkeypatch, host_gb, more, cache_mb):
    monkeypatch.setattr("os.sysconf", {"SC_PHYS_PAGES": host_gb << 18, "SC_PAGE_SIZE": 4096}.get)
    assert load_settings(write(tmp_path, GOOD + more)).page_cache_bytes == cache_mb << 20


def test_protection_of_connections(tmp_path: Path):
    settings = load_settings(write(tmp_path))
    assert settings.ssl_ca_file is None and settings.safekeeper_tls == ClientTls(SslMode.PREFER, None)
    settings = load_settings(write(tmp_path, GOOD + "ssl_ca_file = 'ca.pem'\nsafekeeper_sslmode = 'verify-full'\n"))
    assert settings.ssl_ca_file == tmp_path / "ca.pem"
    assert settings.safekeeper_tls == ClientTls(SslMode.VERIFY_FULL, tmp_path / "ca.pem")
    with pytest.raises(ConfigError, match=r"pageserver\.toml: safekeeper_sslmode: 'allow' is not one of"):
        load_settings(write(tmp_path, GOOD + "safekeeper_sslmode = 'allow'\n"))


def test_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("NEON_AUTH_TOKEN", "of.the.environment")
    settings = load_settings(write(tmp_path))
    assert (settings.pg_keys, settings.http_keys, settings.control_plane_api_token.read()) == (None, None, None)
    assert settings.safekeeper_token.read() == "of.the.environment"
    (tmp_path / "auth_public_key.pem").write_bytes(TokenKey().public_pem)
    settings = load_settings(write(tmp_path, GOOD + "pg_auth_type = 'NeonJWT'\ncontrol_plane_api_token = 'in.the.file'\n"))
    assert settings.pg_keys is not None and settings.http_keys is None
    assert settings.control_plane_api_token.read() == "in.the.file" and "in.the.file" not in repr(settings)
    for name in ("safekeeper", "upcall"):
        (tmp_path / name).write_text(f"for.the.{name}\n")
    paths = "safekeeper_token_path = 'safekeeper'\ncontrol_plane_api_token_path = 'upcall'\n"
    settings = load_settings(write(tmp_path, GOOD + paths))
    assert (
        settings.safekeeper_token.read() == "for.the.safekeeper" and settings.control_plane_api_token.read() == "for.the.upcall"
    )


def test_memory_for_wal_is_a_share_of_the_hosts(tmp_path: Path):
    one, default, unlimited = (
        load_settings(write(tmp_path, GOOD + setting)).layer_memory_bytes
        for setting in ("ephemeral_bytes_per_memory_kb = 1\n", "", "ephemeral_bytes_per_memory_kb = 0\n")
    )
    assert (default, unlimited) == (64 * one, sys.maxsize)


def test_unknown_keys_are_counted_not_fatal(tmp_path: Path):
    assert load_settings(write(tmp_path, GOOD + "something = 1\n")).ignored == ["something"]


@pytest.mark.parametrize(
    ("toml", "complaint"),
    [
        ("", "remote_storage is missing"),
        ("remote_storage = 5", "remote_storage: expected `object`"),
        ("remote_storage = { local_path = 'x' }", "control_plane_api must be set"),
        (GOOD + "listen_pg_addr = 5", "listen_pg_addr: expected `str`"),
        (GOOD + "listen_http_addr = 'nowhere'", "listen_http_addr: 'nowhere' is not HOST:PORT"),
        (GOOD + "ephemeral_bytes_per_memory_kb = -1", "ephemeral_bytes_per_memory_kb: expected `int` >= 0"),
        (GOOD + "page_cache_size = true", "page_cache_size: expected `int`"),
        (GOOD + "page_cache_size = -1", r"page_cache_size: .* \(a number of 8 KiB pages\)"),
        (GOOD + "scrub_bytes_per_second = 0", "scrub_period = '0s' disables scrubbing"),
        (GOOD + "wait_lsn_timeout = 'soon'", "wait_lsn_timeout: not a duration: 'soon'"),
        (GOOD + "http_auth_type = 'NeonJWT'", "auth_validation_public_key_path: .*/auth_public_key.pem: No such file"),
        (GOOD + "pg_auth_type = 'JWT'", "pg_auth_type must be 'NeonJWT', or 'Trust' for no authentication, not 'JWT'"),
        (GOOD + "safekeeper_token_path = 'x'", "safekeeper_token_path: the token in .*/x cannot be read"),
        (GOOD + "enable_tls_page_service_api = true", "enable_tls_page_service_api: this pageserver does not do that yet"),
        (
            GOOD + "auth_validation_public_key_path = 'x'",
            "auth_validation_public_key_path: set pg_auth_type and http_auth_type",
        ),
        (
            GOOD + "[tenant_config]\nheatmap_period = '1h'",
            r"\[tenant_config\] heatmap_period: this pageserver does not do that",
        ),
        (GOOD + "[tenant_config]\neviction_policy = { kind = 'Never' }", "eviction_policy: kind must be 'NoEviction' or"),
        (GOOD + "[tenant_config]\neviction_policy = { kind = 'LayerAccessThreshold' }", "eviction_policy: period: not a dur"),
        (GOOD + "disk_usage_based_eviction = { max_usage_pct = 101 }", "eviction: max_usage_pct: expected `int` <= 100"),
        (
            GOOD + "disk_usage_based_eviction = { eviction_order = 'x' }",
            "eviction: .*unknown field `eviction_order`; known fields",
        ),
        (GOOD + "disk_usage_based_eviction = { period = 5 }", "eviction: period: not a duration: '5'"),
        (GOOD + "[tenant_config]\ncheckpoint_distance = 'x'", r"\[tenant_config\]: checkpoint_distance: expected `int`"),
        (GOOD + "[tenant_config]\nnonsense = 1", "unknown field 'nonsense'"),
        ("x = ", "is not valid TOML"),
    ],
)
def test_wrong_settings_end_with_one_line_and_exit_code_2(tmp_path: Path, toml: str, complaint: str, capfd: Any):
    write(tmp_path, toml)
    with pytest.raises(ConfigError, match=complaint) as error:
        load_settings(tmp_path)
    assert "\n" not in str(error.value) and str(tmp_path) in str(error.value)
    assert main(["-D", str(tmp_path), "--check-config"]) == 2
    assert len(capfd.readouterr().err.strip().splitlines()) == 1


def test_missing_files_and_identity_are_named(tmp_path: Path):
    with pytest.raises(ConfigError, match=r"identity.toml does not exist"):
        load_settings(tmp_path)
    with pytest.raises(ConfigError, match="id is missing"):
        load_settings(write(tmp_path, identity=""))
    assert main(["-D", str(tmp_path / "absent")]) == 2


def test_tenant_settings_in_effect_are_those_that_something_reads():
    read = set()
    for path in Path(neon_services.pageserver.__path__[0]).rglob("*.py"):
        text = path.read_text()
        read |= {*re.findall(r'conf\.(?:integer|seconds)\("(\w+)"\)', text), *re.findall(r"conf\.(eviction_policy)", text)}
    assert read == TENANT_CONF_IN_EFFECT


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("10s", 10), ("7 days", 604800), ("1hr", 3600), ("1h 30m", 5400), ("0s", 0), ("250ms", 0.25), ("1.5s", 1.5)],
)
def test_durations(text: str, seconds: float):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "10", "s", "10 parsecs", "10s x", "-1s"])
def test_what_is_no_duration(text: str):
    with pytest.raises(ValueError, match=r"duration"):
        parse_duration(text)


def test_location_config_survives_the_disk(tmp_path: Path):
    overrides = {
        "gc_horizon": 5,
        "pitr_interval": "1 day",
        "eviction_policy": {"kind": "NoEviction"},
        "lazy_slru_download": True,
    }
    for conf in (
        LocationConf("AttachedMulti", 7, overrides, False, 1, 4, 2048),
        LocationConf("Secondary", None, {}, True),
    ):
        conf.save(tmp_path)
        assert LocationConf.load(tmp_path) == conf
    text = (tmp_path / "config-v1").read_bytes()
    for size in range(len(text) - 1):
        (tmp_path / "config-v1").write_bytes(text[:size])
        with pytest.raises(CorruptionError, match="config-v1"):
            LocationConf.load(tmp_path)


@pytest.mark.parametrize("value", [{"a b": 1, "a.b": 2}, "\U0001f600\x7f", {"unset": None}, [None], "\ud800"])
def test_a_tenant_setting_is_refused_or_opens_after_a_restart(tmp_path: Path, value: Any):
    body = {"mode": "AttachedSingle", "generation": 1, "tenant_conf": {"sampling_ratio": value}}
    if value in ([None], "\ud800"):
        with pytest.raises(ConfigError, match="sampling_ratio"):
            LocationConf.from_request(body)
        return
    LocationConf.from_request(body).save(tmp_path)
    assert LocationConf.load(tmp_path).tenant_conf == {"sampling_ratio": {} if value == {"unset": None} else value}


def test_fractions_are_stored_in_a_form_that_earlier_releases_read():
    policy = {"kind": "LayerAccessThreshold", "period": "0.5s", "threshold": "1 day"}
    kept = check_tenant_conf({"gc_period": "1.5 h", "eviction_policy": policy}, "here")
    assert kept == {"gc_period": "5400000ms", "eviction_policy": policy | {"period": "500ms"}}


def test_an_eviction_policy_may_be_only_its_kind():
    assert TenantConf(check_tenant_conf({"eviction_policy": "NoEviction"}, "here")).eviction_policy is None


def test_effective_settings_take_the_nearest():
    conf = TenantConf({"gc_horizon": 1}, {"gc_horizon": 2, "gc_period": "5s"})
    assert (conf.integer("gc_horizon"), conf.seconds("gc_period"), conf.integer("checkpoint_distance")) == (1, 5.0, 256 << 20)


def make_index(**changes: Any) -> IndexPart:
    layers = {LayerName.level0(8, 20): LayerMetadata(100, 2), LayerName.image(5, KEY_MAX, 19): LayerMetadata(7, 1, "0102")}
    fields: dict[str, Any] = {"disk_consistent_lsn": 19, "prev_record_lsn": 12, "ancestor_timeline": None, "ancestor_lsn": 0}
    fields |= {"latest_gc_cutoff_lsn": 8, "initdb_lsn": 8, "pg_version": 15, "layers": layers}
    return IndexPart(**(fields | changes))


def test_index_survives_and_keeps_foreign_fields():
    index = make_index(deleted_at="2024-01-01T00:00:00.000000", archived_at="x", extra={"foreign": "x", "lineage": {"a": 1}})
    index.leased_lsns, index.wal_arrivals = (2, 3), ((8, 1_700_000_000), (19, 1_700_003_600))
    assert IndexPart.parse(index.to_json(), "here") == index
    body = json.loads(index.to_json())
    assert body["version"] == 15
    assert body["layer_metadata"][str(LayerName.level0(8, 20))] == {"file_size": 100, "generation": 2}
    del body["checksum"]  # as indexes were once
    body["metadata"] = body.pop("metadata_bytes")
    assert IndexPart.parse(json.dumps(body).encode(), "here") == index


def test_damaged_index_is_refused_by_name():
    content = make_index().to_json()
    for size in range(len(content)):
        with pytest.raises(CorruptionError, match="the object"):
            IndexPart.parse(content[:size], "the object")
    with pytest.raises(CorruptionError, match="no layers"):
        IndexPart.parse(make_index(layers={}).to_json(), "the object")
    for at in range(len(content)):
        damaged = bytearray(content)
        damaged[at] ^= 1
        try:
            assert IndexPart.parse(bytes(damaged), "the object") == make_index() or b'"checksum"' not in damaged
        except CorruptionError as error:
            assert "the object" in str(error)
    for bad in (
        b"[]",
        b"null",
        b"{}",
        b'{"metadata_bytes": [1, 2]}',
        content.replace(b"0/13", b"zz"),
        content.replace(b"15", b'"x"'),
    ):
        with pytest.raises(CorruptionError, match="the object"):
            IndexPart.parse(bad, "the object")


def test_names_in_remote_storage():
    assert parse_index_generation("index_part.json-0000001f") == 31
    assert parse_index_generation("index_part.json") == -1
    for other in ("index_part.json-1", "index_part.json-0000001F", "xindex_part.json-0000001f", "heatmap"):
        assert parse_index_generation(other) is None


def test_shard_ids():
    tenant = TenantId.generate()
    assert str(TenantShardId(tenant)) == str(tenant)
    sharded = TenantShardId(tenant, 3, 10)
    assert str(sharded) == f"{tenant}-030a" and TenantShardId.parse(str(sharded)) == sharded
    for bad in (f"{tenant}-", f"{tenant}-3", f"{tenant}-zzzz", "x"):
        with pytest.raises(ValueError, match="not a tenant"):
            TenantShardId.parse(bad)


def test_keys_as_text():
    for text in ("000000067F00000001000004DF0000000006", "62000001017F8B83D94F7081693471ABF91C", "F" * 36, "0" * 36):
        assert format_key(parse_key(text)) == text
    for bad in ("", "0" * 35, "G" * 36, "80" + "0" * 34, "00FFFFFFFE" + "0" * 26):
        with pytest.raises(ValueError, match="key"):
            parse_key(bad)

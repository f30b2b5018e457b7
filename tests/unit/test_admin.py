"""What neon-admin concludes and prints, without services."""

import argparse
import json
import subprocess
import sys
from typing import get_args

import pytest

from neon_services.admin import programs
from neon_services.admin.cluster import Cluster, Tenant, Timeline
from neon_services.admin.main import main
from neon_services.admin.repair import Copy, divergences
from neon_services.control_plane.state.people import ProjectRole
from neon_services.developer.output import Result
from neon_services.ground.errors import ConfigError
from neon_services.protocols import shared_options
from neon_services.protocols.safekeeper_messages import TermLsn


def test_the_start_loads_no_library_that_only_services_or_transfers_need():
    script = "import sys, neon_services.admin.main; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", script], text=True).split())
    assert not loaded & {"aiohttp", "asyncio", "botocore", "crc32c", "jwt", "numpy", "prometheus_client", "psycopg"}


def copy(history, flush, commit):
    return Copy(tuple(TermLsn(*entry) for entry in history), flush, commit)


def test_lag_and_uncommitted_wal_are_no_divergence():
    leader = copy([(1, 16), (2, 48)], 96, 96)
    assert divergences({1: leader, 2: copy([(1, 16)], 32, 32), 3: copy([(1, 16)], 64, 48), 4: copy([], 16, 16)}) == []


@pytest.mark.parametrize(("flush", "who"), [(48, "only safekeeper 3 has"), (96, "both sides have")])
def test_commits_behind_the_start_of_a_newer_leader_are(flush, who):
    newer = copy([(1, 16), (2, 48)], flush, flush)
    found = divergences({1: newer, 2: newer, 3: copy([(1, 16)], 64, 56)})
    assert found == [f"safekeeper 3 has diverged from 1,2 at 0/30: {who} WAL after that LSN"]


def test_names_cannot_control_the_terminal():
    result = Result([{"name": "a\x1b[2J\nü", "ids": [1, 2], "load": None}, {"name": "", "ids": [], "load": 0}], "Done.", ["\r"])
    assert result.as_text().splitlines() == [
        "NAME         IDS  LOAD",
        "a\\x1b[2J\\nü  1,2  -",
        "-            -    0",
        "",
        "problem: \\r",
        "",
        "Done.",
    ]
    assert json.loads(result.as_json())["rows"] == result.rows


def test_a_name_must_mean_one_thing(monkeypatch):
    first, second = (Tenant(f"t{n}", 1, [Timeline(f"l{n}", "main")], f"p{n}", "shop") for n in (1, 2))
    impostor = Tenant("t3", 1, [], "p3", name="p1")
    monkeypatch.setattr(Cluster, "tenants", lambda _: [first, second, impostor])
    cluster = Cluster(None, None)
    assert (cluster.tenant("p1"), cluster.timeline("p2/main")[0], cluster.timeline("l1")[0]) == (first, second, first)
    with pytest.raises(ConfigError, match="2 tenants match 'shop'"):
        cluster.tenant("shop")
    with pytest.raises(ConfigError, match="2 timelines match"):
        cluster.timeline("shop/main")


@pytest.mark.parametrize(
    ("storage", "words", "fix"),
    [
        ("{}", "api-key --name x", "group control_plane, or add --local"),
        ('{"mirror": "{}"}', "check-bucket", "group control_plane or pageservers"),
        ('{"control": "{}"}', "mirror verify", "group bucket_mirror"),
        ('{"control": "{}"}', "encryption-keys check", "not encrypted"),
        ('{"mirror": "{}", "as_service": ["runuser"]}', "mirror points", "with sudo"),
        ("[]", "check-bucket", "run site.yml"),
        ("{}", "--data absent api-key --name x", "start neon-local first"),
    ],
)
def test_a_command_in_the_wrong_place_names_the_fix(storage, words, fix, monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(programs.STORAGE_VARIABLE, storage)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert main(words.split()) == 2
    (said,) = capsys.readouterr().err.splitlines()
    assert fix in said and not list(tmp_path.iterdir())


def test_migrate_gets_the_hosts_token(monkeypatch, tmp_path):
    forwarded, token = [], tmp_path / "token"
    token.write_text("t")
    monkeypatch.setattr(programs, "_run", lambda _, arguments: forwarded.extend(programs._forwarded(arguments)))
    assert main(["--safekeeper-token-file", str(token), "migrate", "--row", "a b", "--abort"]) == 0
    assert forwarded == ["--row=a b", "--abort", f"--auth-token-path={token}", "--timeout=10m"]


def test_a_key_can_have_every_role():
    (role,) = (action for action in shared_options.api_key(argparse.ArgumentParser()) if action.dest == "role")
    assert role.choices == get_args(ProjectRole)

"""Defaults follow the host and the endpoint, and a value that is set keeps its meaning."""

import pytest

from neon_services.compute.postgres_conf import _wal_sizes
from neon_services.proxy.control_plane import TOKEN_VARIABLE
from neon_services.proxy.main import make_parser, read_config

_PROXY = "--zone db.test -k key -c certificate --control-plane http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("cores", "options", "logins", "connections"),
    [
        (2, "", 250, 1000),
        (8, "", 500, 1000),
        (32, "", 500, 4000),
        (32, "--client-rps-limit 9@1s --client-max-connections 7", 9, 7),
    ],
)
def test_the_limits_of_a_client(monkeypatch, cores, options, logins, connections):
    monkeypatch.setenv("NEON_CORES", str(cores))
    monkeypatch.setenv(TOKEN_VARIABLE, "a-token")
    limits = read_config(make_parser().parse_args(f"{_PROXY} {options}".split())).limits
    assert (limits.client_rates[0].count, limits.connections_per_client) == (logins, connections)


@pytest.mark.parametrize(
    ("disk_gb", "units", "size"),
    [
        (4, 8, "512MB"),
        (20, 8, None),
        (1000, 1, None),
        (1000, 0, None),
        (1000, 8, "8192MB"),
        (64, 8, "2048MB"),
        (1000, 32, "16384MB"),
    ],
)
def test_the_wal_between_checkpoints(disk_gb, units, size):
    assert _wal_sizes(disk_gb << 30, units * 4096).get("max_wal_size") == size

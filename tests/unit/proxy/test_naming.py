"""How clients name their endpoint, and what Postgres gets to see of it."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.ground.errors import ProtocolViolation
from neon_services.protocols import pgwire
from neon_services.protocols.pgwire import startup_message
from neon_services.proxy.naming import (
    Target,
    endpoint_of_host,
    pooled_if_possible,
    read_options,
    read_startup,
    split_password,
    target_of,
)
from neon_services.proxy.refusals import Refusal


@pytest.mark.parametrize(
    ("host", "endpoint"),
    [
        ("ep-quiet-lake-12345678.db.test", "ep-quiet-lake-12345678"),
        ("EP-X.DB.test.", "ep-x"),
        ("ep-x-pooler.db.test", "ep-x"),
        ("db.test", None),
        ("a.ep-x.db.test", None),
        ("ep-x.db.test.evil", None),
        ("ep_x.db.test", None),
        ("-.db.test", None),
        (None, None),
    ],
)
def test_hosts(host: str | None, endpoint: str | None) -> None:
    assert endpoint_of_host(host, "db.test") == endpoint


@pytest.mark.parametrize(
    ("options", "endpoint", "for_control_plane", "rest"),
    [
        ("endpoint=ep-x", "ep-x", "", None),
        ("project=ep-x -c work_mem=1MB", "ep-x", "", b"-c work_mem=1MB"),
        ("neon_lsn:0/1A2B3C4 neon_endpoint_type:read_only", None, "neon_lsn:0/1A2B3C4 neon_endpoint_type:read_only", None),
        (r"-c search_path=a\ endpoint=b", None, "", rb"-c search_path=a\ endpoint=b"),
        ("-c  geqo=off", None, "", b"-c  geqo=off"),
    ],
)
def test_our_words_are_taken_out_of_options(
    options: str, endpoint: str | None, for_control_plane: str, rest: bytes | None
) -> None:
    packet = startup_message({"user": "u", "options": options, "database": "d"})
    startup = read_startup(packet)
    assert (startup.options.endpoint, startup.options.for_control_plane) == (endpoint, for_control_plane)
    expected = {b"user": b"u", b"database": b"d"} | ({b"options": rest} if rest is not None else {})
    again = read_startup(startup.packet)
    assert startup.parameters == again.parameters == expected
    assert struct.unpack("!i", startup.packet[:4])[0] == len(startup.packet)


def test_the_name_of_a_role_can_select_a_branch() -> None:
    startup = read_startup(startup_message({"user": "u.1.branch=fix.1", "database": "app"}))
    assert (startup.options.branch, read_startup(startup.packet).parameters[b"user"]) == ("fix.1", b"u.1")


def test_a_packet_without_words_for_us_stays_as_it_is() -> None:
    packet = struct.pack("!ii", 34, 3 << 16 | 2) + b"user\0\xff\xfe\0options\0-c  a=b\0\0"
    assert read_startup(packet).packet is packet


@given(st.binary(max_size=200))
def test_any_packet_is_read_or_refused(body: bytes) -> None:
    try:
        read_startup(struct.pack("!ii", len(body) + 8, 3 << 16) + body)
    except ProtocolViolation:
        pass


def test_packets_cut_short_are_refused() -> None:
    packet = startup_message({"user": "u", "options": "endpoint=ep-x"})
    for length in range(len(packet)):
        with pytest.raises(ProtocolViolation):
            read_startup(packet[:length])


def test_host_and_option_must_agree() -> None:
    options = read_options(b"endpoint=ep-x neon_lsn:0/1")
    assert target_of(None, options) == target_of("ep-x", options) == Target("ep-x", "neon_lsn:0/1")
    with pytest.raises(Refusal, match="Inconsistent"):
        target_of("ep-y", options)
    assert target_of(None, read_options(b"-c geqo=off")) is None
    with pytest.raises(Refusal, match="Endpoint ID is not specified"):
        target_of(None, read_options(b"endpoint=/etc/passwd"))


def test_an_endpoint_in_front_of_the_password() -> None:
    assert split_password("endpoint=ep-x;a;b$c") == ("ep-x", "a;b$c")
    assert split_password("project=ep-x$") == ("ep-x", "")
    for wrong in ("secret", "endpoint=;x", "endpoint=ep x;x"):
        with pytest.raises(Refusal, match="Endpoint ID is not specified"):
            split_password(wrong)


@pytest.mark.parametrize(
    ("host", "parameters", "pooled"),
    [
        ("ep-x-pooler.db.test", {"application_name": "a", "TimeZone": "UTC", "extra_float_digits": "3"}, True),
        ("ep-x.db.test", {}, False),
        ("ep-x.db-pooler.test", {}, False),
        (None, {"options": "endpoint=ep-x-pooler"}, True),
        ("ep-x-pooler.db.test", {"options": "-c work_mem=1GB"}, False),
        ("ep-x-pooler.db.test", {"database": "pgbouncer"}, False),
        ("ep-x-pooler.db.test", {"database": "d" * 64}, False),
        ("ep-x-pooler.db.test", {"search_path": "app"}, False),
        ("ep-x-pooler.db.test", {"replication": "database"}, False),
        ("ep-x-pooler.db.test", {"extra_float_digits": "0"}, False),
    ],
)
def test_a_session_is_pooled_only_if_pgbouncer_keeps_its_parameters(host, parameters, pooled):
    startup = read_startup(pgwire.startup_message({"user": "u", **parameters}))
    assert pooled_if_possible(Target("ep-x"), host, startup) == Target("ep-x", pooled=pooled)


def test_a_branch_is_named_by_an_option_that_postgres_never_sees() -> None:
    options = read_options(rb"-c geqo=off branch=a\ b\\c-pooler")
    assert (options.branch, options.for_postgres, options.wants_pooler) == ("a b\\c-pooler", b"-c geqo=off", False)
    assert target_of(None, options) is None
    with pytest.raises(Refusal, match="both a branch and an endpoint"):
        target_of("ep-x", options)
    pooled = read_options(b"pooler=on")
    assert (pooled.branch, pooled.for_postgres, pooled.wants_pooler) == (None, b"", True)

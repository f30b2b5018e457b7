"""The command line: what is wrong is said in one line."""

import errno
import re
import socket
from pathlib import Path

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.proxy.control_plane import TOKEN_VARIABLE
from neon_services.proxy.limits import Rate
from neon_services.proxy.main import main, make_parser, read_config
from neon_services.proxy.server import ProxyConfig, ProxyServer
from tests.harness.credentials import Authority

NEEDED = ["--zone", "db.test", "--tls-key", "k", "--tls-cert", "c"]


def config(*options: str) -> ProxyConfig:
    return read_config(make_parser().parse_args([*NEEDED, *options]))


def test_the_control_planes_and_their_api_for_proxies() -> None:
    both = ("--control-plane", "http://a:1234/", "--control-plane", "https://b:1234")
    assert config(*both).control_planes == ("http://a:1234", "https://b:1234")
    assert config(*both).auth_endpoints == ("http://a:1234/proxy/api/v1", "https://b:1234/proxy/api/v1")
    assert config(*both, "--auth-endpoint", "http://c:1/x").auth_endpoints == ("http://c:1/x",)
    assert config(*both, "--endpoint-rps-limit", "3@2s").limits.endpoint_rates == (Rate(6, 2.0),)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ([], "--control-plane http://HOST:1234"),
        (["--control-plane", "a"], "--control-plane: 'a'"),
        (["--auth-endpoint", "http://a:1/x?y"], "--auth-endpoint"),
        (["--control-plane", "http://a:1", "--zone", "a b"], "--zone: 'a b'"),
        (["--control-plane", "http://a:1", "--proxy", "5432"], "--proxy"),
        (["--control-plane", "http://a:1", "--proxy", "0.0.0.0:5432", "--allow-cleartext"], "use --proxy 127.0.0.1:5432"),
        (["--control-plane", "http://a:1", "--proxy-protocol-from", "lb.test"], "--proxy-protocol-from: 'lb.test'"),
        (["--control-plane", "http://a:1", "--proxy-protocol-from", "::/0"], "every client choose its address"),
        (["--control-plane", "http://a:1", "--wss", "x:y"], "--wss"),
        (["--control-plane", "http://a:1", "--wake-timeout", "0s"], "--wake-timeout"),
        (["--control-plane", "http://a:1", "--endpoint-max-sessions", "0"], "--endpoint-max-sessions"),
        (["--control-plane", "http://a:1", "--client-rps-limit", "9"], "--client-rps-limit: '9'"),
        (["--control-plane", "http://a:1", "--control-plane-token-file", "/nowhere"], "/nowhere"),
    ],
)
def test_wrong_options_are_named(options: list[str], words: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(words)):
        config(*options)


def test_a_wrong_certificate_and_a_port_that_is_taken(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    Authority(tmp_path).install(tmp_path, "*.db.test")
    files = ["--tls-key", str(tmp_path / "server.key"), "--tls-cert", str(tmp_path / "server.crt")]
    common = ["--zone", "db.test", "--control-plane", "http://127.0.0.1:1"]
    assert main([*common, *files, "--http", "192.0.2.1:1"]) == 2
    assert main([*common, *files[:3], str(tmp_path / "server.key")]) == 2
    first, second = capfd.readouterr().err.splitlines()
    assert first.startswith("error: --http: cannot listen on 192.0.2.1:1: ")
    assert "server.key" in second


def test_the_token_is_no_option() -> None:
    assert TOKEN_VARIABLE in make_parser().format_help().replace("\n", "").replace(" ", "")


async def test_a_kernel_without_ipv6_gets_only_a_socket_of_ipv4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class OnlyIpv4(socket.socket):
        def __init__(self, family: int = -1, *more: int, **named: int) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *more, **named)

    Authority(tmp_path).install(tmp_path, "*.db.test")
    files = ["--tls-key", str(tmp_path / "server.key"), "--tls-cert", str(tmp_path / "server.crt")]
    server = ProxyServer(config("--control-plane", "http://127.0.0.1:1", *files, "--proxy", "*:0", "--http", "127.0.0.1:0"))
    monkeypatch.setattr(socket, "socket", OnlyIpv4)
    await server.start()
    try:
        socket.create_connection(("127.0.0.1", server.postgres_port)).close()
    finally:
        await server.stop()

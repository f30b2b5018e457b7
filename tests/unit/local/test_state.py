"""What a directory remembers: the same ports as long as they are free, the same ids, a password of its own."""

import socket
from pathlib import Path

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.local.state import PORTS, choose_ports, is_free, read_state


def test_free_ports_stay() -> None:
    assert choose_ports(PORTS, lambda port: True) == PORTS
    assert len(set(PORTS.values())) == len(PORTS)


def test_only_what_is_taken_moves() -> None:
    taken = {PORTS["safekeeper1"], PORTS["proxy"], PORTS["proxy"] + 1}
    chosen = choose_ports(PORTS, lambda port: port not in taken)
    assert {name for name in PORTS if chosen[name] != PORTS[name]} == {"safekeeper1", "proxy"}
    assert chosen["safekeeper1"] == PORTS["safekeeper3"] + 1, "the ports of the others are not free for it"
    assert chosen["proxy"] == PORTS["proxy"] + 2
    assert choose_ports(chosen, lambda port: True) == chosen, "and stays there when the first choice is free again"


def test_two_that_move_do_not_meet() -> None:
    taken = {PORTS["safekeeper1"], PORTS["safekeeper2"]}
    assert len(set(choose_ports(PORTS, lambda port: port not in taken).values())) == len(PORTS)


def test_a_port_with_a_listener_is_not_free() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        assert not is_free(port)
    assert is_free(port)


def test_the_state_comes_back(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    state = read_state(path, [15, 17])
    assert (state.pg_major, state.created) == (17, False)
    state.created = True
    state.save(path)
    assert read_state(path, [17, 18]) == state
    with pytest.raises(ConfigError, match="apt-get install postgresql-17"):
        read_state(path, [18])


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"tenant": "x"'])
def test_a_damaged_state_is_never_replaced(tmp_path: Path, content: str) -> None:
    path = tmp_path / "state.json"
    path.write_text(content)
    with pytest.raises(ConfigError, match="is corrupt"):
        read_state(path, [15])
    assert path.read_text() == content

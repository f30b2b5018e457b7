"""A timeout has no text of its own, and a message about one must still name the cause."""

import ast
import socket
from pathlib import Path

import pytest

import neon_services
from neon_services.ground.auth import TokenSource
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.tenants import upcalls


async def test_a_silent_control_plane_is_reported_as_a_timeout(monkeypatch):
    monkeypatch.setattr(upcalls, "_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = upcalls.ControlPlane(f"http://127.0.0.1:{silent.getsockname()[1]}", TokenSource())
        with pytest.raises(upcalls.UpcallError, match="validate: timeout"):
            await client.validate({TenantShardId.parse("1" * 32): 1})


def test_no_fallback_text_depends_on_the_truth_of_an_exception():
    found = [
        f"{path}:{node.lineno}"
        for path in Path(neon_services.__file__).parent.rglob("*.py")
        for handler in ast.walk(ast.parse(path.read_text()))
        if isinstance(handler, ast.ExceptHandler)
        for node in ast.walk(handler)
        if isinstance(node, ast.BoolOp) and handler.name in map(ast.unparse, node.values[:-1])
    ]
    assert not found, "an exception is always true: write `str(error) or ...`"

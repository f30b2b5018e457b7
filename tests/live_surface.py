"""The routes and flags of the working tree, from the routers and parsers that its programs build."""

import argparse
import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, patch

from aiohttp import web

from neon_services.compute import http_api as compute_api
from neon_services.compute import main as compute
from neon_services.compute_agent.http_api import HttpApi as AgentApi
from neon_services.control_plane.server import make_server
from neon_services.ground.http import make_application
from neon_services.mirror import service as mirror
from neon_services.pageserver.api.http_api import ManagementApi
from neon_services.proxy import server as proxy
from neon_services.proxy.https.listener import make_runner
from neon_services.safekeeper.api.http_api import HttpApi as SafekeeperApi
from neon_services.storage_broker.server import BrokerConfig, BrokerServer
from tools.reference.flags import parser_of


def flags(owner: str, module: str) -> Iterator[str]:
    return _flags(owner, owner, parser_of(module))


def _flags(owner: str, command: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    """A subcommand's flag is also listed under its own name, or another subcommand's flag would hide its removal."""
    for flag in parser._option_string_actions.keys() - {"-h", "--help"}:
        yield from (f"flag {owner} {flag}", f"flag {command} {flag}")
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from (f"subcommand {owner} {name}", f"subcommand {command} {name}")
                yield from _flags(owner, f"{command}/{name}", child)


def routes() -> Iterator[str]:
    for service, application in asyncio.run(_applications()):
        yield from _routes(service, application)


def _routes(service: str, application: web.Application, prefix: str = "") -> Iterator[str]:
    """A mounted application's route is also listed without its prefix, which is how the source of a release spells it."""
    for resource in application.router.resources():
        if mounted := resource.get_info().get("app"):
            yield from _routes(service, mounted, resource.canonical)
            continue
        path = re.sub(r"{\w+}", "{}", resource.canonical)
        for method in {route.method for route in resource} - {"HEAD"}:
            yield from (f"route {service} {method} {path}", f"route {service} {method} {path.removeprefix(prefix)}")


async def _applications() -> list[tuple[str, web.Application]]:
    any_ = MagicMock()
    return [
        ("ground", make_application()),
        ("control_plane", make_server(any_, None)),
        ("safekeeper", SafekeeperApi(any_, any_).application()),
        ("pageserver", ManagementApi(any_, any_, 1, 17).application),
        ("compute_agent", AgentApi(any_, "agent", Path()).application(None)),
        ("compute", compute_api.ExternalApi(any_, None).application()),
        ("compute/internal", compute_api.internal_application(any_)),
        ("compute", await _of_follower()),
        ("proxy", make_runner(AsyncMock(), any_, AsyncMock(), any_).app),
        ("proxy", await _of_proxy()),
        ("mirror", await _of_mirror()),
        ("storage_broker", await _of_broker()),
    ]


class _Serving(BaseException):
    """Ends the start of a service where it would begin to listen."""


async def _served(module: object, serve: str, start) -> web.Application:
    """The application that ``start()`` gives to this function of the module."""
    with patch.object(module, serve, side_effect=_Serving) as serving:
        try:
            await start()
        except _Serving:
            return serving.call_args.args[0]
    raise LookupError(f"{start} serves nothing")


async def _of_follower() -> web.Application:
    with patch.object(compute, "job_orders", return_value=AsyncMock()):
        return await _served(compute, "serve_unix", lambda: compute._follow(MagicMock(), Path()))


async def _of_mirror() -> web.Application:
    with patch.object(mirror, "REGISTRY"):
        return await _served(mirror, "serve", lambda: mirror.Mirror(MagicMock(), MagicMock(), 0).run("", 0))


async def _of_proxy() -> web.Application:
    parts = {name: MagicMock() for name in ("ServerTls", "aiohttp", "ControlPlane", "PostgresFront", "SqlPool", "ApiPassing")}
    with patch.multiple(proxy, most_connections=int, _listen=AsyncMock(return_value=MagicMock()), **parts):
        server = proxy.ProxyServer(MagicMock(http=("", 0)))
        with patch.object(server, "_inherit"):
            return await _served(proxy, "serve_socket", server.start)


async def _of_broker() -> web.Application:
    await (broker := BrokerServer(BrokerConfig(None, 0))).start()
    await broker.stop()
    return broker._http.app

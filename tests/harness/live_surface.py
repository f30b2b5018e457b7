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


def flags(module: str) -> dict[str, set[str]]:
    """The flags of a program under "", and those of each subcommand under its name."""
    return _flags(parser_of(module))


def _flags(parser: argparse.ArgumentParser) -> dict[str, set[str]]:
    found = {"": set(parser._option_string_actions)}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            found |= {name: set().union(*_flags(child).values()) for name, child in action.choices.items()}
    return found


def routes() -> set[tuple[str, str]]:
    """The method and the path of each route of each service. A path has ``{}`` for each parameter."""
    return {route for application in asyncio.run(_applications()) for route in _routes(application)}


def _routes(application: web.Application) -> Iterator[tuple[str, str]]:
    for resource in application.router.resources():
        if mounted := resource.get_info().get("app"):
            yield from _routes(mounted)
        else:
            yield from ((route.method, re.sub(r"{\w+}", "{}", resource.canonical)) for route in resource)


async def _applications() -> list[web.Application]:
    any_ = MagicMock()
    return [
        make_application(),
        make_server(any_, None),
        SafekeeperApi(any_, any_).application(),
        ManagementApi(any_, any_, 1, 17).application,
        AgentApi(any_, "agent", Path()).application(None),
        compute_api.ExternalApi(any_, None).application(),
        compute_api.internal_application(any_),
        await _of_follower(),
        make_runner(AsyncMock(), any_, AsyncMock(), any_).app,
        await _of_proxy(),
        await _of_mirror(),
        await _of_broker(),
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

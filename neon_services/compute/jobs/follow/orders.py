"""Takes a control plane's orders: in a job of its own, or for logical replication in the compute of the branch."""

import asyncio
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web

from neon_services.compute.jobs.follow.first_copy import FirstCopy
from neon_services.compute.jobs.follow.follower import Follower
from neon_services.compute.jobs.follow.inspection import Collating, Inspection, Release
from neon_services.compute.jobs.follow.physical import PhysicalFollower
from neon_services.compute.node.postgres_process import server_version
from neon_services.compute.spec import ComputeSpec, parse_spec
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.supervision import report_failure
from neon_services.ground.validation import convert
from neon_services.protocols.follow import TEXT_MAX, Order, Request

log = logging.getLogger(__name__)

IDLE_S = 120.0  #: a job that neither copies nor streams ends when it has had no order for so long
_RETRY_S = 2.0
_INSPECTION_S = 60.0


class Orders:
    """Runs one follower at a time.

    A follower that has failed runs again only with the next order. Two would otherwise depose each other's walproposers
    for ever, and only the control plane knows which one should go on.
    """

    def __init__(self, make: Callable[[Order, ComputeSpec], Follower]) -> None:
        self._make = make
        self._follower: Follower | None = None
        self._given: tuple[Any, ...] = ()
        self._version = 0
        self._work: asyncio.Task[bool] | None = None  # its result: whether it has failed
        self._changing = asyncio.Lock()
        self._asked_at = time.monotonic()

    async def handle(self, request: web.Request) -> web.Response:
        """Handle ``POST /follow``, whose body has a ``Request`` and ``spec``."""
        body = await request.json()
        asked = convert(body, Request)
        follower, work = await self._take(asked, parse_spec(body["spec"]))
        if asked.verify is not None:
            follower.verify(asked.verify)
        if asked.order.task in ("inspect", "collate") or (asked.order.task == "release" and asked.question):
            await asyncio.wait([work], timeout=_INSPECTION_S)
        elif asked.question:
            obstacle, warnings = await follower.answer(asked.question)
            warnings = [warning[:TEXT_MAX] for warning in warnings]
            return _json(msgspec.structs.replace(follower.report(), obstacle=obstacle[:TEXT_MAX], warnings=warnings))
        return _json(follower.report())

    async def _take(self, asked: Request, spec: ComputeSpec) -> tuple[Follower, "asyncio.Task[bool]"]:
        order, self._asked_at = asked.order, time.monotonic()
        storage = {
            "copy": (spec.pageserver,),
            "stream": (spec.safekeepers, spec.safekeepers_generation, spec.storage_auth_token),
        }
        given = (order, *storage.get(order.task, ()))
        async with self._changing:
            if self._follower is None or (given != self._given and asked.version >= self._version):
                await self.close()
                self._follower, self._given = self._make(order, spec), given
            self._version = max(self._version, asked.version)
            if self._work is None or (self._work.done() and self._work.result()):
                self._work = asyncio.create_task(_attempt(self._follower))
            return self._follower, self._work

    async def close(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            work.cancel()
            await asyncio.wait([work])
        if self._follower is not None:
            await self._follower.close()

    async def until_idle(self) -> None:
        while time.monotonic() < self._asked_at + IDLE_S or (self._work is not None and not self._work.done()):  # noqa: ASYNC110
            await asyncio.sleep(IDLE_S / 10)


async def _attempt(follower: Follower) -> bool:
    try:
        await follower.run()
        return False
    except (NeonError, OSError) as error:  # TimeoutError is an OSError
        follower.say("waiting", str(error) or type(error).__name__)
    except Exception as error:
        report_failure("following", error)
        follower.say("waiting", f"internal error: {type(error).__name__}")
    if follower.order.task != "release":  # a client may wait for that one
        await asyncio.sleep(_RETRY_S)
    return True


def _json(report: object) -> web.Response:
    return web.Response(body=msgspec.json.encode(report), content_type="application/json")


def job_orders(directory: Path, postgres: str) -> Orders:
    """Return the order handler of a compute_ctl with ``spec.follow``, which runs no Postgres."""
    directory.mkdir(mode=0o700, exist_ok=True)

    def make(order: Order, spec: ComputeSpec) -> Follower:
        match order.task:
            case "inspect":
                return Inspection(order, directory, Path(postgres).parents[2])
            case "collate":
                return Collating(order, directory, Path(postgres))
            case "copy":
                return FirstCopy(order, directory, spec, server_version(postgres))
            case "stream":
                return PhysicalFollower(order, directory, spec, server_version(postgres), Path(postgres))
            case "release":
                return Release(order, directory)
        raise ConfigError(f"the task {order.task} needs an endpoint")

    return Orders(make)

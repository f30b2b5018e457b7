"""The running mirror: its loops, its status and its metrics."""

import asyncio
import itertools
import logging
from collections.abc import Iterator
from typing import Any

from aiohttp import web
from prometheus_client import REGISTRY
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from neon_services.ground.errors import NeonError
from neon_services.ground.http import json_response, make_application, serve
from neon_services.ground.process import notify_systemd, wait_for_stop_signal
from neon_services.ground.supervision import supervise
from neon_services.mirror.expiry import expire, find_losses
from neon_services.mirror.replicator import Replicator
from neon_services.mirror.store import Store

log = logging.getLogger(__name__)

_UPKEEP_S = 6 * 3600.0
_POLL_S = 1.0
_NAMED = 5  # problems in the status


class Mirror(Collector):
    def __init__(self, replicator: Replicator, store: Store, retention_s: float) -> None:
        self._replicator, self._store, self._retention_s = replicator, store, retention_s
        self._upkeep_error = ""

    def status(self) -> dict[str, Any]:
        problems = itertools.chain(self._replicator.problems(), filter(None, [self._upkeep_error]))
        point = self._replicator.point
        return {
            "works": self._replicator.works,
            "lag_s": round(self._replicator.lag_s, 1),
            "newest_point": point and point.at,
            "problems": list(itertools.islice(problems, _NAMED)),
        }

    def collect(self) -> Iterator[Metric]:
        status = self.status()
        yield GaugeMetricFamily("mirror_lag_seconds", "Age of the newest state that is wholly in the mirror", status["lag_s"])
        yield GaugeMetricFamily("mirror_problems", "Problems in the mirror's status, five at most", len(status["problems"]))
        yield CounterMetricFamily("mirror_written_bytes", "Bytes written to the mirror", self._store.written_bytes)

    async def keep_up(self) -> None:
        """Repair lost objects and expire old restore points, until cancelled. Raises NeonError."""
        while True:
            await asyncio.sleep(_POLL_S)
            if (point := self._replicator.point) is None:
                continue
            try:
                for directory in await find_losses(self._store, point):
                    log.error("the mirror has lost objects below %s: copying them again. Earlier points stay broken", directory)
                    self._replicator.copy_again(directory)
                await expire(self._store, self._retention_s, lambda: self._replicator.tenants)
            except NeonError as error:
                self._upkeep_error = f"expiry: {error}"
                raise
            self._upkeep_error = ""
            await asyncio.sleep(_UPKEEP_S)

    async def run(self, host: str, port: int) -> None:
        """Run the mirror and its status server until a stop signal."""

        async def status(_: web.Request) -> web.Response:
            return json_response(self.status())

        REGISTRY.register(self)
        application = make_application()
        application.router.add_get("/status", status)
        server = await serve(application, host, port)
        work = [supervise("mirroring", self._replicator.run), supervise("expiry", self.keep_up)]
        notify_systemd("READY=1")
        try:
            log.info("got %s, stopping", (await wait_for_stop_signal()).name)
        finally:
            for task in work:
                task.cancel()
            await asyncio.gather(*work, return_exceptions=True)
            await server.cleanup()

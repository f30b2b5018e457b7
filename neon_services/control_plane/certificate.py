"""Offers the endpoints' ACME certificate, which is public, to the other hosts, and its dates to Prometheus.

roles/endpoint_certificate/files/acme.py writes the file, and is the client of the route.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from aiohttp import web
from cryptography.x509 import load_pem_x509_certificate
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from neon_services.ground.http import ApiError

_FILE = "certificate.pem"
_PERIOD_S = 10.0


class OfferedCertificate(Collector):
    """The offered certificate. It is served from memory, so that a hung disk blocks no scrape."""

    def __init__(self) -> None:
        self._chain = b""

    def read(self, state_dir: Path) -> None:
        """Load the certificate chain if there is one. Raises OSError, and ValueError for a file that is not a certificate."""
        try:
            chain = (state_dir / _FILE).read_bytes()
        except FileNotFoundError:  # the cluster does not use ACME
            self._chain = b""
            return
        load_pem_x509_certificate(chain)
        self._chain = chain

    async def follow(self, state_dir: Path) -> None:
        while True:
            await asyncio.to_thread(self.read, state_dir)
            await asyncio.sleep(_PERIOD_S)

    async def serve(self, _: web.Request) -> web.Response:
        if not self._chain:
            raise ApiError(404, "this control plane has no ACME certificate")
        return web.Response(body=self._chain, content_type="application/pem-certificate-chain")

    def collect(self) -> Iterator[GaugeMetricFamily]:
        issued = GaugeMetricFamily(
            "control_plane_acme_not_before_seconds", "When the ACME certificate became valid, in Unix time"
        )
        expires = GaugeMetricFamily("control_plane_acme_not_after_seconds", "When the ACME certificate expires, in Unix time")
        if self._chain:
            certificate = load_pem_x509_certificate(self._chain)
            issued.add_metric([], certificate.not_valid_before_utc.timestamp())
            expires.add_metric([], certificate.not_valid_after_utc.timestamp())
        yield from (issued, expires)

"""An ACME CA and a DNS provider for tests: Debian's pebble, its DNS server, and an API for lego's provider httpreq.

It runs as a program, so that a story can start it in the lab's network.
"""

import base64
import json
import os
import signal
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from tests.harness.credentials import Authority
from tests.harness.ports import free_port
from tests.harness.waiting import wait_until

USER, TOKEN = "dns-operator", "a token/with $igns & {{ braces"
_PORTS = ("acme", "management", "dns", "records", "api")


@dataclass
class Pebble:
    """Each start makes another root CA, and adds it to ``roots``."""

    directory: Path
    address: str = "127.0.0.1"
    ports: dict[str, int] = field(default_factory=lambda: {name: free_port() for name in _PORTS})

    @property
    def roots(self) -> Path:
        return self.directory / "roots.pem"

    @property
    def server(self) -> str:
        return f"https://{self.address}:{self.ports['acme']}/dir"

    @property
    def server_ca(self) -> Path:
        """Signs the certificate of the ACME server itself."""
        return self.directory / "server-ca.pem"

    @property
    def outage(self) -> Path:
        """While this file exists, the DNS provider refuses every request."""
        return self.directory / "outage"

    @property
    def arguments(self) -> list[str]:
        """With these, lego asks no other name server."""
        return [f"--dns.resolvers={self.address}:{self.ports['dns']}", "--dns.disable-cp"]

    def environment(self, server_ca: Path) -> dict[str, str]:
        return {
            "HTTPREQ_ENDPOINT": f"http://{self.address}:{self.ports['api']}",
            "HTTPREQ_USERNAME": USER,
            "HTTPREQ_PASSWORD": TOKEN,
            "HTTPREQ_POLLING_INTERVAL": "1",
            "LEGO_CA_CERTIFICATES": str(server_ca),
        }

    def alias(self, name: str, target: str) -> None:
        _ask(f"http://127.0.0.1:{self.ports['records']}/set-cname", {"host": name, "target": target})

    def issued(self) -> int:
        return (self.directory / "pebble.log").read_text().count("Issued certificate serial")

    @contextmanager
    def running(self, lifetime_s: int, prefix: Sequence[str] = ()) -> Iterator[None]:
        """``prefix`` is a command that runs a program where ``address`` is."""
        if not self.server_ca.exists():
            authority = Authority(self.directory)
            authority.install(self.directory, self.address)
            self.server_ca.write_bytes(authority.ca_file.read_bytes())
        asked = json.dumps([str(self.directory), self.address, self.ports, lifetime_s])
        argv = [*prefix, sys.executable, "-m", "tests.support.pebble", asked]
        with subprocess.Popen(argv, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True) as program:
            try:
                assert program.stdout is not None and program.stdout.readline() == "ready\n", f"see {self.directory}/pebble.log"
                yield
            finally:
                program.terminate()


def _ask(url: str, body: Any = None, server_ca: Path | None = None) -> bytes:
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=server_ca))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
    with opener.open(url, None if body is None else json.dumps(body).encode(), timeout=10) as answer:
        return answer.read()


def _provider(pebble: Pebble) -> HTTPServer:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            record = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            login = base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic ")).decode()
            accepted = login == f"{USER}:{TOKEN}" and not pebble.outage.exists()
            if accepted:
                action = {"/present": "set-txt", "/cleanup": "clear-txt"}[self.path]
                _ask(f"http://127.0.0.1:{pebble.ports['records']}/{action}", {"host": record["fqdn"], "value": record["value"]})
            self.send_response(200 if accepted else 401)
            self.end_headers()
            self.wfile.write(b"" if accepted else f"the login {login} is refused".encode())  # a careless provider

        def log_message(self, *_: Any) -> None:
            pass

    return HTTPServer((pebble.address, pebble.ports["api"]), Handler)


def _serve(pebble: Pebble, lifetime_s: int) -> None:
    at = {name: f"{pebble.address}:{port}" for name, port in pebble.ports.items()}
    records = f"127.0.0.1:{pebble.ports['records']}"
    settings = {
        "listenAddress": at["acme"],
        "managementListenAddress": at["management"],
        "certificate": str(pebble.directory / "server.crt"),
        "privateKey": str(pebble.directory / "server.key"),
        "certificateValidityPeriod": lifetime_s,
    }
    config = pebble.directory / "pebble.json"
    config.write_text(json.dumps({"pebble": settings}))
    commands = (
        ["pebble-challtestsrv", f"-dns01={at['dns']}", f"-management={records}", "-http01=", "-https01=", "-tlsalpn01="],
        ["pebble", f"-config={config}", f"-dnsserver={at['dns']}"],
    )
    without_chance = os.environ | {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}

    def root() -> bytes | None:
        try:
            _ask(f"http://{records}/clear-txt", {"host": "ready.test."})
            _ask(pebble.server, server_ca=pebble.server_ca)
            return _ask(f"https://{at['management']}/roots/0", server_ca=pebble.server_ca)
        except OSError:  # they do not listen yet
            return None

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with ExitStack() as stack:
        log = stack.enter_context((pebble.directory / "pebble.log").open("a"))
        for command in commands:
            stack.callback(stack.enter_context(subprocess.Popen(command, env=without_chance, stdout=log, stderr=log)).kill)
        with pebble.roots.open("ab") as roots:
            roots.write(wait_until(root, "pebble and its DNS server"))
        provider = stack.enter_context(_provider(pebble))
        print("ready", flush=True)
        provider.serve_forever()


if __name__ == "__main__":
    directory, address, ports, lifetime_s = json.loads(sys.argv[1])
    _serve(Pebble(Path(directory), address, ports), lifetime_s)

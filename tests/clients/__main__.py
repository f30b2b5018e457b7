"""Install the clients in build/clients, and run a module without a network: ``python -m tests.clients pytest tests/clients``.

In the namespace every name of the zone resolves to 127.0.0.1 and the proxy may take port 443, so the clients need no setting
that they would not need with a cluster. Needs root, Node.js, and micromamba.
"""

import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading

from neon_services.local.control_plane import ZONE
from tests.clients import INSTALLED

_NPM = {
    "cli": {"dependencies": {"neon": "9.25.0", "neonctl": "2.22.0", "@neondatabase/api-client": "2.7.3"}},
    # its error reporter names a fork of this package that is not in the registry
    "mcp": {"dependencies": {"@neondatabase/mcp-server-neon": "0.6.5"}, "overrides": {"@fastify/otel": "^0.8.0"}},
    "oidc": {"dependencies": {"oidc-provider": "9.17.0"}},
    "orms": {
        "dependencies": dict.fromkeys(("prisma", "@prisma/client", "@prisma/adapter-pg"), "7.10.1")
        | {"drizzle-orm": "0.45.4", "drizzle-kit": "0.31.11", "@neondatabase/serverless": "1.2.2", "pg": "^8", "tsx": "^4"}
    },
}
CONDA = ["micromamba", "create", "-qy", "--prefix", "./env", "--override-channels", "-c", "conda-forge"]
PIP = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--target", "."]
COMMANDS = {
    **dict.fromkeys(_NPM, ("npm", "install", "--loglevel=error", "--no-audit", "--no-fund", "--ignore-scripts")),
    "python": (*PIP, "neon-api==0.3.0", "django==6.1.*", "dj-database-url==3.2.0"),
    "tofu": (*CONDA, "opentofu=1.11"),
}
_INSIDE = "--inside"
_ADDRESS, _NO_SUCH_NAME = b"\0\1", 3


def install(commands: dict[str, tuple[str, ...]]) -> None:
    for name, command in commands.items():
        directory, wanted = INSTALLED / name, json.dumps([sys.version_info[:2], command[1:], _NPM.get(name)])
        if (directory / ".installed").exists() and (directory / ".installed").read_text() == wanted:
            continue
        print(f"installing {name}", flush=True)
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        if name in _NPM:
            (directory / "package.json").write_text(json.dumps(_NPM[name]))
        subprocess.run(command, cwd=directory, check=True, timeout=900)
        (directory / ".installed").write_text(wanted)


def serve_names(listener: socket.socket) -> None:
    zone = b"".join(bytes([len(label)]) + label for label in ZONE.encode().split(b"."))
    while True:
        query, client = listener.recvfrom(512)
        end = query.index(0, 12)
        is_ours = query[12:end].lower().endswith(zone)
        found = is_ours and query[end + 1 : end + 3] == _ADDRESS
        head = query[:2] + struct.pack("!5H", 0x8580 | (0 if is_ours else _NO_SUCH_NAME), 1, found, 0, 0)
        record = struct.pack("!HHHIH4B", 0xC00C, 1, 1, 60, 4, 127, 0, 0, 1) if found else b""
        listener.sendto(head + query[12 : end + 5] + record, client)


def run_inside(module: list[str]) -> int:
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "this would change the machine's own network"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with open("/proc/sys/net/ipv4/ip_unprivileged_port_start", "w") as setting:
        setting.write("443")
    listener = socket.socket(type=socket.SOCK_DGRAM)
    listener.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_names, args=[listener], daemon=True).start()
    with tempfile.NamedTemporaryFile("w") as resolver:
        print("nameserver 127.0.0.1", file=resolver, flush=True)
        os.fchmod(resolver.fileno(), 0o644)
        subprocess.run(["mount", "--bind", resolver.name, "/etc/resolv.conf"], check=True)
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        return subprocess.run([sys.executable, "-m", *module], env=environment).returncode


def only_loopback(module: list[str]) -> int:
    """Run a module in a namespace in which the zone's names lead to loopback, and nothing else can be reached."""
    return subprocess.run(["unshare", "--net", "--mount", sys.executable, "-m", "tests.clients", _INSIDE, *module]).returncode


def main(arguments: list[str], commands: dict[str, tuple[str, ...]] = COMMANDS) -> int:
    if arguments[:1] == [_INSIDE]:
        return run_inside(arguments[1:])
    if not arguments or arguments[0].startswith("-"):
        print(__doc__)
        return 2
    install(commands)
    return only_loopback(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

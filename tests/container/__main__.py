"""Build the image, and run a module without a network: ``python -m tests.container pytest tests/container``.

It needs root, Go, Java with Maven, and Rust. Podman keeps its images below .cache, and makes its
bridges in the test's network namespace.
"""

import os
import resource
import subprocess
import sys
import tempfile
import threading
import zlib
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.clients import __main__ as clients
from tests.container import EARLIER_IMAGES, NEWEST_IMAGE
from tests.harness.manual import REPOSITORY, documented
from tests.releases import released_tree
from tests.stories.apt_repository import AptRepository

_STORE = REPOSITORY / ".cache/containers"
_RUN = f"/run/neon-containers-{zlib.crc32(bytes(REPOSITORY)):x}"  # it must be short, and empty after a reboot
_CLIENTS = {name: clients.COMMANDS[name] for name in ("cli", "orms")} | {
    "containers": (
        *clients.PIP,
        "testcontainers==4.16.*",
        "podman-compose==1.6.*",
        "sqlalchemy[asyncio]==2.*",
        "asyncpg==0.32.0",
    )
}
_MODULES = Path(__file__).with_name("modules")
# The source is an argument, so that a change to it builds the program again.
_CLIENTS |= {
    f"testcontainers-{language}": (str(_MODULES / "build"), language, (_MODULES / source).read_text())
    for language, source in (("go", "with_go.go"), ("java", "WithJava.java"), ("rust", "with_rust.rs"))
}


def _configure_podman():
    """Podman's defaults need systemd, cgroup v2 and high limits."""
    _STORE.mkdir(parents=True, exist_ok=True)
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    settings = {
        "CONTAINERS_CONF": (
            f'[containers]\ndefault_ulimits = ["nofile={files}:{files}", "nproc=4096:4096"]\n'
            '[network]\nnetwork_backend = "netavark"\n'
            f'[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\ntmp_dir = "{_RUN}/tmp"\n'
        ),
        "CONTAINERS_STORAGE_CONF": f'[storage]\ndriver = "overlay"\ngraphroot = "{_STORE}/images"\nrunroot = "{_RUN}"\n',
    }
    for variable, text in settings.items():
        (_STORE / variable).write_text(text)
        os.environ[variable] = str(_STORE / variable)


def _build_newest():
    with tempfile.TemporaryDirectory() as scratch:
        repository, key = AptRepository(Path(scratch)), Path(scratch, "key.asc")
        repository.publish()
        key.write_text(repository.key)
        with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=repository.root)) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            options = f"BASE=mmdebstrap IMAGE={NEWEST_IMAGE} PGDG_URL=http://127.0.0.1:{server.server_port} PGDG_KEY={key}"
            subprocess.run(f"ENGINE=podman {documented('make image MAJOR=')} {options}", shell=True, cwd=REPOSITORY, check=True)
            server.shutdown()


def main(arguments):
    if not arguments or arguments[0].startswith("-"):
        print(__doc__)
        return 2
    subprocess.run([REPOSITORY / "tools/install-packages", "container"], check=True)
    _configure_podman()
    subprocess.run(f"ENGINE=podman {documented('make image BASE=mmdebstrap')}", shell=True, cwd=REPOSITORY, check=True)
    _build_newest()
    for commit, image in EARLIER_IMAGES.items():
        build_earlier = [released_tree(commit) / "tools/build-image", image, "mmdebstrap"]
        subprocess.run(build_earlier, env=os.environ | {"ENGINE": "podman"}, check=True)
    subprocess.run(["podman", "image", "prune", "--force", "--filter=until=24h"], check=True, stdout=subprocess.DEVNULL)
    return clients.main(arguments, _CLIENTS)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

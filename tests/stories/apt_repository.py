"""A signed apt repository with PGDG's layout and package names, served on a lab host's loopback interface.

Its servers are conda-forge's builds, which run on Debian 12. Postgres 15 is among them, because pg_upgrade may refuse a target
from an earlier round of minor releases than Debian's. The extension ``sample`` is empty.
"""

import email.utils
import hashlib
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from debian_images.shell import built_once, sh
from tests.harness.majors import install_from_conda
from tests.stories.cluster import REPOSITORY, Cluster

_PORT = "8017"
URL = f"http://127.0.0.1:{_PORT}"
_PREFIX = "usr/lib/postgresql"
_SUITE = "bookworm-pgdg"
_SERVED = "/srv/pgdg"


def _server(major: int) -> Path:
    target = REPOSITORY / f".cache/pgdg/{major}"
    with built_once(target) as scratch:
        if scratch:
            install_from_conda(scratch, [f"postgresql={major}"], "--relocate-prefix", f"/{_PREFIX}/{major}")
    return target


class AptRepository:
    """It offers one build of each major at a time, which the host prefers to Debian's."""

    def __init__(self, cluster: Cluster, host: str) -> None:
        self._cluster, self._host = cluster, host
        self._root = cluster.home / "pgdg"
        self._entries: dict[str, str] = {}
        self._keys = cluster.home / "gpg"
        self._architecture = sh("dpkg", "--print-architecture").stdout.strip()

    def _gpg(self, *arguments: object) -> str:
        try:
            return sh("gpg", "--homedir", self._keys, "--batch", "--quiet", "--yes", "--passphrase=", *arguments).stdout
        finally:
            sh("gpgconf", "--homedir", self._keys, "--kill", "gpg-agent")

    def serve(self) -> str:
        """Start the web server; the public key."""
        self._keys.mkdir(mode=0o700)
        self._gpg("--quick-generate-key", "Lab repository", "ed25519", "sign")
        server = ["python3", "-m", "http.server", "--bind", "127.0.0.1", "--directory", _SERVED, _PORT]
        listens = f"ExecStartPost=/bin/sh -c 'until ss -Hltn sport = {_PORT} | grep -q .; do sleep 0.1; done'"
        self._cluster.lab("exec", self._host, "--", "systemd-run", "--quiet", "--property", listens, *server)
        pin = "Package: *\nPin: origin 127.0.0.1\nPin-Priority: 600"
        self._cluster.lab("exec", self._host, "--", "sh", "-c", f"echo '{pin}' > /etc/apt/preferences.d/pgdg")
        return self._gpg("--armor", "--export")

    @contextmanager
    def _package(self, name: str, version: str, depends: str) -> Iterator[Path]:
        """Pack what the block puts into the directory."""
        with tempfile.TemporaryDirectory(dir=self._cluster.home) as scratch:
            tree = Path(scratch, "tree")
            (tree / "DEBIAN").mkdir(parents=True)
            (tree / "DEBIAN/control").write_text(
                f"Package: {name}\nVersion: {version}\nArchitecture: {self._architecture}\nDepends: {depends}\n"
                "Maintainer: Lab <lab@db.test>\nDescription: stand-in for a package of PGDG\n"
            )
            yield tree
            sh("dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, self._root / "pool")

    def publish(self, major: int, revision: int, without: tuple[str, ...] = ()) -> str:
        """Offer a build, which lacks the files of these names; its version."""
        server, name, prefix = _server(major), f"postgresql-{major}", f"{_PREFIX}/{major}"
        version = f"{sh(server / 'bin/postgres', '--version').stdout.split()[-1]}-{revision}.pgdg12+1"
        (self._root / "pool").mkdir(parents=True)
        with self._package(name, version, "postgresql-common") as tree:
            unneeded = shutil.ignore_patterns("include", "terminfo", "man", "doc", "conda-meta", "*.a", *without)
            shutil.copytree(server, tree / prefix, symlinks=True, ignore=unneeded)
        with self._package(f"postgresql-server-dev-{major}", version, name) as tree:
            shutil.copytree(server / "include", tree / prefix / "include", symlinks=True)
        with self._package(f"{name}-sample", version, name) as tree:
            (tree / prefix / "share/extension").mkdir(parents=True)
            (tree / prefix / "share/extension/sample.control").write_text("default_version = '1'\n")
        self._write_index()
        archive = Path(shutil.make_archive(str(self._root), "tar", self._root))
        with archive.open("rb") as content:
            self._cluster.lab("exec", self._host, "--", "sh", "-ec", f"mkdir -p {_SERVED}; tar -xC {_SERVED}", stdin=content)
        archive.unlink()
        shutil.rmtree(self._root)
        return version

    def _write_index(self) -> None:
        suite = self._root / "dists" / _SUITE
        index = suite / f"main/binary-{self._architecture}/Packages"
        index.parent.mkdir(parents=True)
        for package in sorted(self._root.glob("pool/*.deb")):
            place = f"Filename: pool/{package.name}\nSize: {package.stat().st_size}\nSHA256: {_sha256(package)}\n"
            self._entries[package.name.partition("_")[0]] = sh("dpkg-deb", "--field", package).stdout + place
        index.write_text("\n".join(self._entries.values()))
        (suite / "Release").write_text(
            f"Suite: {_SUITE}\nCodename: {_SUITE}\nComponents: main\nArchitectures: {self._architecture}\n"
            f"Date: {email.utils.formatdate(usegmt=True)}\n"
            f"SHA256:\n {_sha256(index)} {index.stat().st_size} {index.relative_to(suite)}\n"
        )
        self._gpg("--output", suite / "InRelease", "--clearsign", suite / "Release")


def _sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()

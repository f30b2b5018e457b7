"""A signed apt repository with PGDG's layout, which holds Debian's packages of the newest Postgres, rebuilt for Debian 13."""

import email.utils
import hashlib
import shutil
import tempfile
from pathlib import Path

from debian_images.images import index_entry
from debian_images.shell import sh
from tests.stories.cluster import Cluster
from tests.support import rebuilt_packages

_PORT = "8017"
_SUITE = f"{rebuilt_packages.SUITE}-pgdg"
_SERVED = "/srv/pgdg"


class AptRepository:
    """It offers one build of the server at a time. ``root`` is the directory to serve, and ``key`` the public key."""

    def __init__(self, directory: Path) -> None:
        self.root, self._keys = directory / "pgdg", directory / "gpg"
        self._packages = rebuilt_packages.packages()
        self._keys.mkdir(mode=0o700)
        self._gpg("--quick-generate-key", "Lab repository", "ed25519", "sign")
        self.key = self._gpg("--armor", "--export")

    def _gpg(self, *arguments: object) -> str:
        try:
            return sh("gpg", "--homedir", self._keys, "--batch", "--quiet", "--yes", "--passphrase=", *arguments).stdout
        finally:
            sh("gpgconf", "--homedir", self._keys, "--kill", "gpg-agent")

    def publish(self, revision: int = 1, without: str = "") -> str:
        """Offer a revision of the build, which lacks the file of that name, and return its version."""
        shutil.rmtree(self.root, ignore_errors=True)
        shutil.copytree(self._packages, self.root / "pool")
        (server,) = self.root.glob(f"pool/postgresql-{rebuilt_packages.MAJOR}_*.deb")
        built = server.name.split("_")[1]
        version = f"{built.rpartition('+')[0]}+{revision}"
        for package in list(self.root.glob(f"pool/*_{built}_*.deb")) if version != built else ():
            _repack(package, built, version, without)
        self._write_index()
        return version

    def _write_index(self) -> None:
        suite, architecture = self.root / "dists" / _SUITE, sh("dpkg", "--print-architecture").stdout.strip()
        index = suite / f"main/binary-{architecture}/Packages"
        index.parent.mkdir(parents=True)
        index.write_text("".join(index_entry(package, "pool") for package in sorted(self.root.glob("pool/*.deb"))))
        (suite / "Release").write_text(
            f"Suite: {_SUITE}\nCodename: {_SUITE}\nComponents: main\nArchitectures: {architecture}\n"
            f"Date: {email.utils.formatdate(usegmt=True)}\n"
            f"SHA256:\n {hashlib.sha256(index.read_bytes()).hexdigest()} {index.stat().st_size} {index.relative_to(suite)}\n"
        )
        self._gpg("--output", suite / "InRelease", "--clearsign", suite / "Release")

    def upload(self, cluster: Cluster, host: str) -> None:
        """Copy what is published to the host that serves it."""
        archive = Path(shutil.make_archive(str(self.root), "tar", self.root))
        with archive.open("rb") as content:
            replace = f"rm -rf {_SERVED}; mkdir {_SERVED}; tar -xC {_SERVED}"
            cluster.lab("exec", host, "--", "sh", "-ec", replace, stdin=content)
        archive.unlink()

    def serve(self, cluster: Cluster, host: str) -> str:
        """Start a web server on a lab host with what is published, and return its URL."""
        self.upload(cluster, host)
        server = ["python3", "-m", "http.server", "--directory", _SERVED, _PORT]
        listens = f"ExecStartPost=/bin/sh -c 'until ss -Hltn sport = {_PORT} | grep -q .; do sleep 0.1; done'"
        cluster.lab("exec", host, "--", "systemd-run", "--quiet", "--property", listens, *server)
        return f"http://{cluster.address(host)}:{_PORT}"


def _repack(package: Path, old: str, new: str, without: str) -> None:
    """Replace a package by one of another version. The binaries stay the same."""
    with tempfile.TemporaryDirectory() as scratch:
        tree = Path(scratch, "tree")
        sh("dpkg-deb", "--raw-extract", package, tree)
        control = tree / "DEBIAN/control"
        control.write_text(control.read_text().replace(old, new))
        for path in list(tree.rglob(without)) if without else ():
            path.unlink()
        sh("dpkg-deb", "-Znone", "--build", tree, package.parent)
    package.unlink()

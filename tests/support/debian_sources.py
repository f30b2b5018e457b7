"""Source packages of any Debian release, from the mirrors that this machine's apt uses."""

import platform
import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from debian_images.shell import UserError, built_once, say, sh

_UNPACKED = Path(__file__).resolve().parents[2] / "build/suites/sources"


def source_lists(directory: Path, *releases: str, kind: str = "deb-src") -> list[str]:
    """Options that make apt know the source packages of releases, by default this machine's, whose own lists stay."""
    own = platform.freedesktop_os_release()["VERSION_CODENAME"]
    targets = sh("apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE) $(COMPONENT)", "Created-By: Packages").stdout
    # updates for security first: a mirror of the main archive may lag behind
    lines = {
        f"{uri} {suite.replace(own, release)} {component}"
        for release in releases or [own]
        for uri, suite, component in (line.split() for line in targets.splitlines() if f" {own}" in line)
        if release not in ("testing", "sid", "experimental") or suite == own  # these get no updates of their own
    }
    keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (directory / "sources.list").write_text(
        "".join(f"{kind} [signed-by={keys}] {line}\n" for line in sorted(lines, key=lambda line: "security" not in line))
    )
    (directory / "lists/partial").mkdir(parents=True)
    options = {"Dir::Etc::SourceList": directory / "sources.list", "Dir::Etc::SourceParts": "/dev/null",
               "Dir::State::Lists": directory / "lists", "Dir::Cache": directory, "APT::Sandbox::User": "root"}  # fmt: skip
    apt = ["-q", *(f"-o{name}={value}" for name, value in options.items())]
    sh("apt-get", *apt, "update")
    return apt


@contextmanager
def download_source(package: str, release: str, *, oldest: bool = False) -> Iterator[Path]:
    """The upstream archive of the newest or oldest version that the mirror has, in a temporary directory. Raises UserError."""
    with tempfile.TemporaryDirectory(prefix="sources-") as directory:
        apt = source_lists(Path(directory), release)
        shown = sh("apt-cache", *apt, "showsrc", "--only-source", package).stdout
        versions = [line.split()[1] for line in shown.splitlines() if line.startswith("Version:")]
        for version in reversed(versions) if oldest else versions:
            fetch = ["env", "-C", directory, "apt-get", *apt, "source", "--download-only", f"{package}={version}"]
            if sh(*fetch, check=False).returncode == 0:
                yield min(Path(directory).glob(f"*_{version.partition('-')[0]}.orig.tar.*"))  # before its signature
                return
            say(f"the mirror has no source of {package} {version}")
    raise UserError(f"no source package of {package} can be fetched from Debian {release}")


def source_of(package: str) -> tuple[str, Path]:
    """Return the source package of an installed package, as apt takes it, and where ``fetch_installed`` unpacks it."""
    source = sh("dpkg-query", "--show", "--showformat=${source:Package}=${source:Version}", package).stdout
    return source, _UNPACKED / re.sub(r"[^\w.+-]", "-", source)


def fetch_installed(packages: Iterable[str]) -> None:
    """Unpack the sources of installed packages with Debian's patches, which adapt some tests to the packaged server."""
    if not (missing := [(source, target) for source, target in map(source_of, packages) if not target.exists()]):
        return
    with tempfile.TemporaryDirectory() as directory:
        apt = source_lists(Path(directory))
        for source, target in missing:
            with built_once(target) as scratch, tempfile.TemporaryDirectory() as download:
                if scratch:
                    say(f"fetching the source of {source}")
                    sh("env", "-C", download, "apt-get", *apt, "source", "--download-only", source)
                    sh("dpkg-source", "--no-check", "--no-copy", "--extract", *Path(download).glob("*.dsc"), scratch)

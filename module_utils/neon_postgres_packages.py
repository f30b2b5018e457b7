"""The Debian packages of one Postgres build: the server, and the other installed packages of its source."""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

#: Where the role postgres keeps packages of builds that apt may not have any more.
KEPT = Path("/var/cache/neon/postgres")
_FORMAT = "${Package}\t${source:Package}\t${db:Status-Status}\t${Version}\t${Depends}\n"


@dataclass(frozen=True)
class Build:
    """A package version of the source ``postgresql-MAJOR``."""

    version: str
    server: str
    #: The installed packages of the source, each with its version; empty if that is not fully installed.
    installed: dict[str, str]
    #: Those that cannot have another version than the server, which is among them.
    pinned: set[str]

    @classmethod
    def of(cls, version: str, major: int) -> Build:
        """Read the build's packages from dpkg. Raises CalledProcessError."""
        server, installed, pins = f"postgresql-{major}", {}, []
        for line in subprocess.check_output(["dpkg-query", "-W", "-f", _FORMAT], text=True).splitlines():
            name, source, status, has, depends = line.split("\t")
            if (source == server or name == server) and status not in ("not-installed", "config-files"):
                installed[name] = has if status == "installed" else ""
                pins += [{name, other} for other in re.findall(r"([^\s,|:]+)(?::\w+)? \(= ", depends)]
        pinned = {server}
        while more := {name for pair in pins if pair & pinned for name in pair if name in installed} - pinned:
            pinned |= more
        return cls(version, server, installed, pinned)

    @property
    def headers(self) -> str:
        """Return the package of headers that the libraries are compiled against. It need not be installed."""
        return self.server.replace("-", "-server-dev-")

    def file(self, name: str, directory: Path) -> Path | None:
        """Return the saved package of this build."""
        return next(directory.glob(f"{name}_{self.version.replace(':', '%3a')}_*.deb"), None)

    def unsaved(self, directory: Path) -> list[str]:
        """Return the packages that are to be saved, and are not."""
        return sorted(name for name in {self.server, self.headers, *self.installed} if not self.file(name, directory))

"""The extensions of a local cluster: which ones it has, and their packages."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import ConfigError
from neon_services.protocols import extensions

_FILE = "extensions"


def enable(data: Path, names: Sequence[str], majors: Sequence[int]) -> list[str]:
    """Install these and the directory's earlier ones, which its databases may need; return all of them. Raises ConfigError."""
    earlier = (data / _FILE).read_text().split() if (data / _FILE).exists() else []
    wanted = list(dict.fromkeys([*earlier, *names]))
    try:
        extensions.check_names(wanted)
    except ValueError as error:
        raise ConfigError(f"{data / _FILE}: {error}") from None
    install([package for major in majors for package in extensions.packages(wanted, major)])
    if wanted != earlier:
        replace_durably(data / _FILE, "".join(f"{name}\n" for name in wanted).encode())
    return wanted


def install(packages: Sequence[str]) -> None:
    """Install the missing packages with apt. Raises ConfigError."""
    if not (missing := [package for package in packages if not _is_installed(package)]):
        return
    if os.geteuid():
        raise ConfigError(f"only root can install the extensions: sudo apt-get install {' '.join(missing)}")
    print(f"installing {' '.join(missing)}")
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    update, done = (
        subprocess.run(["apt-get", "-qq", *command], env=environment, capture_output=True, text=True, check=False)
        for command in (["update"], ["install", "--yes", "--no-install-recommends", *missing])
    )
    if done.returncode:  # an unrelated repository may fail the update, so its errors count only now
        raise ConfigError(
            f"apt-get could not install {' '.join(missing)}: {update.stderr[-500:]}{done.stderr.strip()[-500:]}. "
            "Debian 12 lacks some extensions: use Debian 13, or add PGDG's repository"
        )


def _is_installed(package: str) -> bool:
    query = ["dpkg-query", "--show", "--showformat=${db:Status-Status}", package]
    try:
        return subprocess.run(query, capture_output=True, text=True, check=False).stdout == "installed"
    except FileNotFoundError:
        raise ConfigError(f"{package} cannot be installed, because this system has no dpkg: use Debian") from None

"""Makes a server's data directory from a fullbackup of a timeline."""

import io
import tarfile
from pathlib import Path

from neon_services.local.processes import give_to_services


def unpack(backup: bytes, data: Path) -> None:
    """The files of a fullbackup, for the user that servers run as."""
    with tarfile.open(fileobj=io.BytesIO(backup)) as archive:
        archive.extractall(data)
    for path in (data, *data.rglob("*")):
        give_to_services(path)
    data.chmod(0o700)

"""Postgres built from Debian's source with ``--enable-cassert``, for tests only.

Its assertions check what our libraries do inside the server, and our libraries get their own assertions from its headers.
"""

import os
import platform
from pathlib import Path

from debian_images.shell import say, sh
from tests.support.debian_sources import download_source

_OPTIONS = (
    *("--enable-cassert", "--with-ssl=openssl", "--with-icu", "--with-lz4", "--with-zstd", "--without-readline"),
    "CFLAGS=-Og -g1",  # -O2 compiles three times as long
    "LDFLAGS=-Wl,-z,relro -Wl,-z,now",  # as in Debian's build: the library finds the server's imports in read-only data
)


def build(major: int, prefix: Path) -> None:
    """Install the server and contrib, of the major that this machine's Debian release has. Raises UserError."""
    say(f"compiling Postgres {major} with assertions")
    with download_source(f"postgresql-{major}", platform.freedesktop_os_release()["VERSION_CODENAME"]) as archive:
        # Under our own make, MAKELEVEL would keep Postgres's makefiles from generating their headers.
        in_source = ["env", "-u", "MAKELEVEL", "-u", "MAKEFLAGS", "-C", archive.parent]
        sh(*in_source, "tar", "-xf", archive, "--strip-components=1")
        sh(*in_source, "./configure", f"--prefix={prefix}", *_OPTIONS)
        sh(*in_source, "make", f"-j{os.cpu_count()}", "install-world-bin")

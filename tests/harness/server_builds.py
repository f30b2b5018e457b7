"""Postgres built from Debian's source with other options than Debian's, for tests only.

``cassert``: the server's assertions check what our libraries do inside it, and its headers turn on those of our libraries.
``lto``: the compiler flags of Ubuntu 24.04, whose link-time optimization moves and inlines functions across source files.
"""

import os
import platform
from pathlib import Path

from debian_images.shell import say, sh
from tests.support.debian_sources import download_source

_OPTIONS = ("--with-ssl=openssl", "--with-icu", "--with-lz4", "--with-zstd", "--without-readline")
_RELRO = "-Wl,-z,relro -Wl,-z,now"  # as in Debian's build: the library finds the server's imports in read-only data
_LTO = "-flto=auto"  # without Ubuntu's -ffat-lto-objects, which compiles twice and links the same code
VARIANTS = {
    "cassert": ("--enable-cassert", "CFLAGS=-Og -g1", f"LDFLAGS={_RELRO}"),  # -O2 compiles three times as long
    "lto": (
        f"CFLAGS=-O2 {_LTO} -fno-omit-frame-pointer -fstack-protector-strong -fstack-clash-protection -fcf-protection",
        "CPPFLAGS=-D_FORTIFY_SOURCE=3",
        f"LDFLAGS=-Wl,-Bsymbolic-functions {_LTO} {_RELRO}",
    ),
}


def build(major: int, variant: str, prefix: Path) -> None:
    """Install the server and contrib, of the major that this machine's Debian release has. Raises UserError."""
    say(f"compiling Postgres {major} as the variant {variant}")
    with download_source(f"postgresql-{major}", platform.freedesktop_os_release()["VERSION_CODENAME"]) as archive:
        # Under our own make, MAKELEVEL would keep Postgres's makefiles from generating their headers.
        in_source = ["env", "-u", "MAKELEVEL", "-u", "MAKEFLAGS", "-C", archive.parent]
        sh(*in_source, "tar", "-xf", archive, "--strip-components=1")
        sh(*in_source, "./configure", f"--prefix={prefix}", *_OPTIONS, *VARIANTS[variant])
        sh(*in_source, "make", f"-j{os.cpu_count()}", "install-world-bin")

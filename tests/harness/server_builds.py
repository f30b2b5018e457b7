"""Servers for tests only: Debian's build of an unreleased major, and Debian's source built with other options.

``cassert``: the server's assertions check what our libraries do inside it, and its headers turn on those of our libraries.
``lto``: the compiler flags of Ubuntu 24.04, whose link-time optimization moves and inlines functions across source files.
"""

import os
import platform
import tempfile
from pathlib import Path

from debian_images.shell import say, sh
from tests.support.debian_sources import download_source, source_lists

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


def unpack_experimental(major: int, root: Path) -> None:
    """Unpack Debian experimental's server with all that it depends on, and make it run from there. Raises UserError.

    It needs a newer C library than this machine has, so each program gets the loader and the libraries below ``root``.
    """
    say(f"unpacking Postgres {major} from Debian experimental")
    with tempfile.TemporaryDirectory() as directory:
        lists = source_lists(Path(directory), "testing", "experimental", kind="deb")
        (pins := Path(directory, "pins")).write_text(f"Package: src:postgresql-{major}\nPin: release *\nPin-Priority: 990\n")
        apt = ["env", "-C", directory, "apt-get", *lists, "-oDir::State::status=/dev/null", f"-oDir::Etc::Preferences={pins}"]
        sh(*apt, "-y", "install", "--download-only", "--no-install-recommends", f"postgresql-{major}-jit")
        sh(*apt, "download", f"postgresql-server-dev-{major}", "libpq-dev")  # without their compilers
        root.mkdir(parents=True)
        for package in Path(directory).rglob("*.deb"):
            sh("dpkg-deb", "--extract", package, root)
    libraries = root / f"usr/lib/{os.uname().machine}-linux-gnu"
    (loader,) = libraries.glob("ld-linux*")
    server = root / f"usr/lib/postgresql/{major}"
    for program in (*server.glob("bin/*"), *server.glob("lib/pgxs/src/test/[ir]*/*")):
        if not program.read_bytes().startswith(b"#!"):
            sh("patchelf", "--set-interpreter", loader, "--force-rpath", "--set-rpath", libraries, program)
    # Libraries are compiled with this machine's C headers, which may not declare these functions.
    sh("sed", "-i", "-E", r"s/(HAVE_DECL_STRLC(PY|AT)) 1/\1 0/", root / f"usr/include/postgresql/{major}/server/pg_config.h")

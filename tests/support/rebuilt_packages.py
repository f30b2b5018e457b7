"""Debian's own packages of the newest Postgres and of pgvector, rebuilt for Debian 13, as PGDG rebuilds them. Needs root.

The names, dependencies, paths and maintainer scripts are the real ones. To save time, the compiler does
not optimize, and there is no bitcode: JIT works, but inlines nothing. The result is kept beside the lab's images.
"""

import re
import shutil
from pathlib import Path

from debian_images.images import Images, default_state, in_chroot
from debian_images.shell import built_once, digest, say
from module_utils.neon_majors import NEWEST_RELEASED as MAJOR
from tests.support.debian_sources import download_source

SUITE = "trixie"
_UNPACK = """
    export DEB_BUILD_OPTIONS="nocheck nodoc noopt nostrip" DEB_BUILD_PROFILES="nocheck nodoc" DPKG_DEB_COMPRESSOR_TYPE=none
    export DEB_CFLAGS_APPEND=-g0 DEB_CXXFLAGS_APPEND=-g0 DEB_LDFLAGS_APPEND=-s
    dpkg-source --no-check --extract /media/*.dsc /usr/src/package
    cd /usr/src/package
    sed -i '1s/)/.pgdg13+1)/' debian/changelog
"""
_BUILD = "unshare --net dpkg-buildpackage --build=any --no-sign --no-check-builddeps; mv ../*.deb /mnt"
_SERVER = """
    sed -i 's/^ifeq ($(with_llvm), yes)/ifeq (bitcode, wanted)/' \
        src/backend/Makefile src/backend/common.mk src/makefiles/pgxs.mk
    sed -i /bitcode/d debian/*-jit.install
"""
# Debian 13's pgvector is older than Postgres 18, which has changed these two interfaces.
_PGVECTOR = f"""
    sed -i 's/vacuum_delay_point()/vacuum_delay_point(false)/' src/*.c
    sed -i 's/buildstate->tupdesc->attrs.0.\\./TupleDescAttr(buildstate->tupdesc, 0)->/' src/ivfbuild.c
    apt-get -qy --no-install-recommends install \
        /mnt/libpq5_* /mnt/libpq-dev_* /mnt/postgresql-client-* /mnt/postgresql-server-dev-*
    touch debian/minor_versions  # or the package may ask for a newer server than sid has
    export PG_SUPPORTED_VERSIONS={MAJOR}
    pg_buildext updatecontrol
"""


def packages() -> Path:
    """Return the directory of the packages, and build them if it is missing. Raises UserError."""
    target = default_state() / f"images/postgresql-{MAJOR}-{digest(SUITE, _UNPACK, _BUILD, _SERVER, _PGVECTOR)}"
    with built_once(target) as scratch:
        if scratch:
            say(f"building Debian's packages of Postgres {MAJOR} (once; ten minutes of one core)")
            scratch.mkdir()
            with download_source(f"postgresql-{MAJOR}", "sid") as server, download_source("pgvector", SUITE) as pgvector:
                tools = _build_depends(server.parent)
                _build(server.parent, _SERVER, tools, scratch)
                _build(pgvector.parent, _PGVECTOR, tools, scratch)
    return target


def _build_depends(source: Path) -> list[str]:
    """Return the first alternative of each build dependency, without those of the tests."""
    (description,) = source.glob("*.dsc")
    (field,) = re.findall(r"^Build-Depends: (.*)", description.read_text(), re.MULTILINE)
    return ["build-essential", *(entry.split()[0] for entry in field.split(",") if "<!nocheck>" not in entry)]


def _build(source: Path, preparation: str, tools: list[str], into: Path) -> None:
    images = Images(default_state() / "images")
    lowers, upper = list(images.image(SUITE, install=tools, mirror=[]).lowers), Path(f"{into}.upper")
    binds = {source: "/media", into: "/mnt", images.lists(lowers[-1]): "/var/lib/apt/lists"}
    in_chroot(lowers, upper, _UNPACK + preparation + _BUILD, binds)
    shutil.rmtree(upper)

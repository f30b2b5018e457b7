"""The table of majors against Postgres's own headers and our C code, and what is refused."""

import re
from pathlib import Path

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.ground.postgres_majors import COMPUTE_MAJORS, MAJORS, postgres_major

HEADERS = Path("/usr/include/postgresql")
INSTALLED = [major for major in MAJORS if (HEADERS / str(major) / "server").is_dir()]
WALSTREAM = Path(__file__).parents[3] / "neon_native/wal/walstream.c"


def defined(path: Path, name: str) -> int:
    found = re.search(rf"#define\s+{name}\s+(\w+)", path.read_text())
    assert found is not None
    return int(found[1], 0)


@pytest.mark.parametrize("major", INSTALLED)
def test_numbers_are_those_of_the_headers(major: int) -> None:
    server = HEADERS / str(major) / "server"
    assert MAJORS[major].wal_page_magic == defined(server / "access/xlog_internal.h", "XLOG_PAGE_MAGIC")
    assert MAJORS[major].control_version == defined(server / "catalog/pg_control.h", "PG_CONTROL_VERSION")


def test_the_scanner_in_c_knows_the_same_majors() -> None:
    found = re.search(r"known_magics\[\] = \{(.*?)\}", WALSTREAM.read_text())
    assert found is not None
    assert [int(magic, 16) for magic in found[1].split(",")] == [major.wal_page_magic for major in MAJORS.values()]


def test_what_is_not_supported_is_refused_with_what_is() -> None:
    with pytest.raises(ConfigError, match="Postgres 14 is not supported for WAL: only 15, 16, 17 and 18 are"):
        postgres_major(14)
    with pytest.raises(ConfigError, match="Postgres 16 is not supported for computes: only 15 and 17 are"):
        postgres_major(16, "computes", (15, 17))
    assert postgres_major(17, "computes", COMPUTE_MAJORS) is MAJORS[17]

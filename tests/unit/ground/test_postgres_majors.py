"""The table of majors against Postgres's own headers and our C code, and what is refused."""

import re
import subprocess
from pathlib import Path

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.ground.postgres_majors import MAJORS, postgres_major
from neon_services.local.services import POSTGRES

INSTALLED = [major for major in MAJORS if (POSTGRES / f"{major}/bin/pg_config").exists()]
REPOSITORY = Path(__file__).parents[3]
WALSTREAM = REPOSITORY / "neon_native/wal/walstream.c"


def defined(path: Path, name: str) -> int:
    found = re.search(rf"#define\s+{name}\s+(\w+)", path.read_text())
    assert found is not None
    return int(found[1], 0)


@pytest.mark.parametrize("major", INSTALLED)
def test_numbers_are_those_of_the_headers(major: int) -> None:
    server = Path(subprocess.check_output([POSTGRES / f"{major}/bin/pg_config", "--includedir-server"], text=True).strip())
    assert MAJORS[major].wal_overwrite_flag == defined(server / "access/xlog_internal.h", "XLP_FIRST_IS_OVERWRITE_CONTRECORD")
    assert MAJORS[major].wal_page_magic == defined(server / "access/xlog_internal.h", "XLOG_PAGE_MAGIC")
    assert MAJORS[major].control_version == defined(server / "catalog/pg_control.h", "PG_CONTROL_VERSION")


def test_the_scanner_in_c_knows_the_same_majors() -> None:
    found = [(int(magic, 16), int(flag)) for magic, flag in re.findall(r"\{(0xD1\w\w), (\d)\}", WALSTREAM.read_text())]
    assert found == [(major.wal_page_magic, major.wal_overwrite_flag) for major in MAJORS.values()]


def test_only_one_header_knows_how_the_majors_differ() -> None:
    files = [path for path in (REPOSITORY / "postgres_ext").rglob("*.[ch]") if path.name != "majors.h"]
    assert len(files) > 100
    # A cast to the struct of a setting's type compiles in every major, but is right only before 19.
    by_hand = r"PG_VERSION_NUM *[<>=]|NEON_SINCE|struct config_(?!generic)\w+ \*\)"
    assert [path for path in files if re.search(by_hand, path.read_text())] == []


def test_what_is_not_supported_is_refused_with_what_is() -> None:
    with pytest.raises(ConfigError, match="Postgres 14 is not supported: only 15 to 19 are"):
        postgres_major(14)

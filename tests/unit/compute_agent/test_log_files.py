"""An endpoint's log is bounded, and readable whatever a compute writes."""

import os
import subprocess
import sys

import pytest

from neon_services.compute_agent import log_files
from neon_services.compute_agent.log_files import LINE_BYTES, PAGE_BYTES, mark, read_page, write
from neon_services.ground.http import ApiError


@pytest.fixture
def path(tmp_path):
    mark(tmp_path / "ep.log")
    return tmp_path / "ep.log"


def numbers(path, limit, cursor=""):
    lines = []
    while cursor is not None:
        page = read_page(path, limit, cursor)
        lines, cursor = page.lines + lines, page.cursor
    return [int(line) for line in lines if "---" not in line]


def write_numbers(path, start, end):
    content = "".join(f"{n:09}\n" for n in range(start, end)).encode()
    for offset in range(0, len(content), 37):
        write(path, content[offset : offset + 37])


@pytest.mark.parametrize("limit", [1, 7, 1000])
def test_a_cursor_survives_a_rotation_until_its_lines_are_gone(path, monkeypatch, limit):
    monkeypatch.setattr(log_files, "FILE_BYTES", 1000)
    write_numbers(path, 0, 50)
    cursor = read_page(path, 10).cursor
    write_numbers(path, 50, 150)
    assert path.stat().st_size < 1000
    assert numbers(path, limit) == list(range(150)) and numbers(path, limit, cursor) == list(range(40))
    write_numbers(path, 150, 500)
    assert numbers(path, limit, cursor) == []
    assert sum(file.stat().st_size for file in path.parent.iterdir()) < 2100


def test_long_and_binary_lines_are_bounded_text(path):
    write(path, (b"\xff" * (LINE_BYTES + 1) + b"\n") * 200)
    page = read_page(path, 1000)
    assert page.lines == ["\ufffd" * LINE_BYTES + " [truncated]"] * (PAGE_BYTES // LINE_BYTES) and page.cursor
    os.truncate(path, 1 << 36)
    assert len(read_page(path, 1000).lines) == 1


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda link: link.symlink_to("ep.log")])
def test_only_regular_files_are_used(path, make):
    make(other := path.with_name("other.log"))
    with pytest.raises(ApiError, match="remove that file"):
        read_page(other, 10)
    with pytest.raises(OSError, match=r"other\.log"):
        mark(other)


@pytest.mark.parametrize("broken", ["", "journal", "file"])
def test_under_systemd_output_goes_to_both_the_file_and_the_journal(path, broken):
    journal, output = path.with_name("systemd-cat"), b"a line\n" * 50_000
    journal.write_text("#!/bin/sh\n" + ("" if broken == "journal" else 'echo "$1"; exec /bin/cat\n'))
    journal.chmod(0o755)
    if broken == "file":
        path.unlink()
    script = "from neon_services.compute_agent import template as t; t._accompany(t.Start('ep', '', [], {}, 'group'), 0, 2)"
    done = subprocess.run(
        [sys.executable, "-c", script], input=output, cwd=path.parent, env={"PATH": "."}, capture_output=True, check=True
    )
    assert done.stdout == (b"" if broken == "journal" else b"--identifier=ep\n" + output)
    assert not path.exists() if broken == "file" else path.read_bytes().endswith(output)
    assert len(done.stderr.splitlines()) == bool(broken)

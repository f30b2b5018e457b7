"""The lines of an endpoint's log as records."""

from datetime import UTC, datetime

import pytest

from neon_services.control_plane.api.logs.log_records import begins_before, records_of

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
LINES = [
    "\tthe end of a statement from the page before",
    "2030-01-01 12:00:00.000 UTC [7] ERROR:  division by zero",
    "2030-01-01 12:00:00.000 UTC [7] STATEMENT:  select",
    "\t2001-01-01 00:00:00.000 UTC [7] PANIC:  a user's text",
    "2030-01-01 12:00:05.000 UTC [8] WARNING pooler error",
]


def test_a_record_has_its_statement_and_a_users_text_begins_none():
    assert [(one.service_name, one.severity_text, one.message) for one in records_of("ep", LINES)] == [
        ("postgres", "ERROR", "division by zero\nSTATEMENT:  select\n2001-01-01 00:00:00.000 UTC [7] PANIC:  a user's text"),
        ("pgbouncer", "WARN", "pooler error"),
    ]


@pytest.mark.parametrize(("lines", "after_s", "expected"), [(LINES, 0, False), (LINES, 1, True), (LINES[3:4], 1, False)])
def test_a_page_begins_at_its_first_time(lines, after_s, expected):
    assert begins_before(lines, NOON.timestamp() + after_s) is expected

"""A list of transactions says what it has searched, and whether it may be cut."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from neon_services.developer.row_history import transactions


@pytest.mark.parametrize(
    ("found", "message"),
    [
        (0, "No transaction has written to users in shop in the hour before now."),
        (1, ""),
        (2, "Showing only the 2 largest. There may be more: raise --limit, or shorten the period."),
    ],
)
def test_an_empty_or_full_list_says_so(found, message):
    listed = [{"xid": xid, "rows": 1, "partial": False, "tables": []} for xid in range(found)]
    history = SimpleNamespace(now=None, run=lambda *_, **__: {"transactions": listed, "notes": []})
    arguments = Namespace(database_name="shop", table=["users"], limit=2, since=None, until=None, output="text")
    assert transactions(history, arguments).message == message

"""A list in pages has each object that stays exactly once, whatever is deleted between two requests."""

import pytest

from neon_services.control_plane.api.paging import page_of
from neon_services.control_plane.state.model import Refused

TIMES = {"a": 3.5, "b": 1, "c": 1, "d": 1, "e": 2.25}
NAMES = {"a": "z", "b": "ä/ &?", "c": "", "d": "main", "e": "b"}


@pytest.mark.parametrize("keys", [TIMES, NAMES])
@pytest.mark.parametrize("descending", [True, False])
@pytest.mark.parametrize("deletes", [True, False])
def test_pages_continue_after_deleted_objects(keys, descending, deletes):
    left, seen, page = dict(keys), [], None
    while page is None or not page.is_last:
        page = page_of(left, page and page.cursor, 2, descending=descending)
        seen += page.ids
        left = {name: key for name, key in left.items() if not (deletes and name in seen)}
    assert seen == sorted(keys, key=lambda name: (keys[name], name), reverse=descending)
    assert page_of(left, page.cursor, 2, descending=descending).ids == []


def test_an_id_is_a_cursor_while_its_object_exists():
    assert page_of(TIMES, "e", 2).ids == ["d", "c"]


@pytest.mark.parametrize("cursor", ["br-deleted", "ä", "=", page_of(NAMES, None, 1).cursor])
def test_another_cursor_is_refused(cursor):
    with pytest.raises(Refused, match="is no cursor of this list"):
        page_of(TIMES, cursor, 2)

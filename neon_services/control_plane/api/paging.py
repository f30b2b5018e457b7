"""Lists in pages. A cursor holds the sort key of a page's last object, so the list continues there after that is deleted."""

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar

import msgspec

from neon_services.control_plane.state.model import Refused

Key = TypeVar("Key", float, str)


@dataclass(frozen=True, slots=True)
class Page:
    ids: list[str]
    cursor: str  #: the cursor for the next page; empty if this page is empty
    is_last: bool


def page_of(keys: Mapping[str, Key], cursor: str | None, limit: int, *, descending: bool = True) -> Page:
    """Return the page after the cursor. ``keys`` has the sort key of each object, by ID. Raises Refused."""
    places = sorted(((key, name) for name, key in keys.items()), reverse=descending)
    if cursor and places:
        last = _place(cursor, keys)
        places = [place for place in places if (place < last if descending else place > last)]
    shown = places[:limit]
    following = base64.urlsafe_b64encode(msgspec.json.encode(shown[-1])).decode().rstrip("=") if shown else ""
    return Page([name for _, name in shown], following, len(places) <= limit)


def _place(cursor: str, keys: Mapping[str, Key]) -> tuple[Key, str]:
    if cursor in keys:  # earlier releases gave IDs as cursors, and programs make their own
        return keys[cursor], cursor
    kind = tuple[str, str] if isinstance(next(iter(keys.values())), str) else tuple[float, str]
    try:
        place: tuple[Key, str] = msgspec.json.decode(base64.urlsafe_b64decode(f"{cursor}=="), type=kind)  # type: ignore[assignment]
    except (ValueError, RecursionError):
        raise Refused(
            422,
            f"{cursor[:80]!r} is no cursor of this list: use the one in the previous page's pagination, with the same sort_by",
        ) from None
    return place

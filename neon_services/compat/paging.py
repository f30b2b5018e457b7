"""What ``control_plane/api/middleware.py`` offered before cursors held a sort key."""

from collections.abc import Mapping
from typing import Any, TypeVar

Item = TypeVar("Item", bound=Mapping[str, Any])


def page_after(items: list[Item], cursor: str | None, limit: int) -> list[Item]:
    """The items that follow the one whose id is the cursor."""
    ids = [item["id"] for item in items]
    start = ids.index(cursor) + 1 if cursor in ids else (len(items) if cursor else 0)
    return items[start : start + limit]

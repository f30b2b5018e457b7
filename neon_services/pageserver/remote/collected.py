"""The record in an index of the history that garbage collection has removed.

A superseded attachment can upload the index of a new branch that the newer attachment never reads. The creation fails, but the
index stays, and the newer attachment may remove what the branch inherits. The record lets a later attachment recognize that.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn, skip_page_header
from neon_services.pageserver.remote.index_part import IndexPart

_FIELD = "collected"


def collected_note(cutoff_lsn: Lsn, kept_lsns: Iterable[Lsn]) -> dict[str, Any]:
    """Return the index field that records which history was garbage-collected.

    It has its own cutoff, because earlier releases advance that of the index and leave this field unchanged.
    """
    kept = sorted({skip_page_header(lsn) for lsn in kept_lsns if lsn < cutoff_lsn})
    return {_FIELD: {"below": format_lsn(cutoff_lsn), "except": [format_lsn(lsn) for lsn in kept]}}


def has_lost_its_base(branch: IndexPart, indexes: Mapping[TimelineId, IndexPart]) -> bool:
    """Whether the ancestor's garbage collection has passed the branch point without keeping it."""
    ancestor = None if branch.ancestor_timeline is None else indexes.get(branch.ancestor_timeline)
    note = None if ancestor is None else ancestor.extra.get(_FIELD)
    if note is None or branch.deleted_at is not None or branch.ancestor_lsn >= parse_lsn(note["below"]):
        return False
    return format_lsn(skip_page_header(branch.ancestor_lsn)) not in note["except"]

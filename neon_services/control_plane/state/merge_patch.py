"""JSON merge patches (RFC 7396): what must change in one document to make another of it.

Neither document may contain null: in a patch that means "delete this member". Lists are replaced as a whole.
"""

from typing import Any

Document = dict[str, Any]


def make_patch(old: Document, new: Document) -> Document:
    """Return the smallest patch that makes ``new`` of ``old``, which is empty when they are equal."""
    patch: Document = {name: None for name in old if name not in new}
    for name, value in new.items():
        before = old.get(name)
        if before == value and name in old:
            continue  # found much faster than by looking into each member
        if isinstance(before, dict) and isinstance(value, dict):
            if inner := make_patch(before, value):
                patch[name] = inner
        else:
            patch[name] = value
    return patch


def apply_patch(document: Document, patch: Document) -> Document:
    """Return the document with the patch's changes; what did not change is shared with the old one, which stays as it is."""
    result = dict(document)
    for name, change in patch.items():
        if change is None:
            result.pop(name, None)
        elif isinstance(change, dict):
            before = result.get(name)
            result[name] = apply_patch(before if isinstance(before, dict) else {}, change)
        else:
            result[name] = change
    return result

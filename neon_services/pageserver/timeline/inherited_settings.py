"""Whether a timeline's ALTER SYSTEM settings are still those of its ancestor. A detached timeline keeps their digest."""

import hashlib

import numpy as np

from neon_services.pageserver.keys import aux_file
from neon_services.pageserver.layers.values import MissingKey
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import ALTER_SYSTEM, decode_aux_files

_NOTE = "inherited_settings_sha256"


async def notes_of(timeline: Timeline) -> dict[str, str]:
    """Return the notes that the timeline's index must have once it has no ancestor. Raises the errors of reads."""
    if timeline.ancestor is None:
        return {name: value for name, value in timeline.index().extra.items() if name == _NOTE}
    key_hi, key_lo = np.array([aux_file(ALTER_SYSTEM)], np.uint64).T
    (value,) = await timeline.ancestor.values_at(key_hi, key_lo, timeline.ancestor_lsn)
    if isinstance(value, MissingKey):
        return {}
    if not isinstance(value, bytes):
        raise value
    return {_NOTE: hashlib.sha256(dict(decode_aux_files(value)).get(ALTER_SYSTEM, b"")).hexdigest()}


async def are_inherited(timeline: Timeline, settings: bytes) -> bool:
    return await notes_of(timeline) == {_NOTE: hashlib.sha256(settings).hexdigest()}

"""Images of pages with long histories, to be stored where their history is written anyway.

A page that every transaction changes has hundreds of thousands of records in a few minutes, and who reads it next would apply
all of them. These images are an optimization: one that cannot be made is left out.
"""

import asyncio
import logging
from typing import Any, Protocol

from neon_services.ground.errors import Cancelled, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.rows import Rows
from neon_services.pageserver.layers.values import IMAGE, U64Array, ValueBatch

log = logging.getLogger(__name__)

_KEYS_PER_READ = 256
_TIMEOUT_S = 30.0


class Reader(Protocol):
    """A timeline, as far as it gives values."""

    async def values_at(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> list[Any]: ...


async def make_images(timeline: Reader, last_rows: Rows, lsn: Lsn) -> ValueBatch:
    """The values at ``lsn`` of the keys of these rows, which are the last of their keys up to there, at the rows' own LSNs."""
    images: list[tuple[int, int, Lsn, int, bytes]] = []
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            for first in range(0, len(last_rows), _KEYS_PER_READ):
                rows = last_rows.take(slice(first, first + _KEYS_PER_READ))
                values = await timeline.values_at(rows.key_hi, rows.key_lo, lsn)
                places = zip(rows.key_hi.tolist(), rows.key_lo.tolist(), rows.lsn.tolist(), values, strict=True)
                images += [(hi, lo, at, IMAGE, value) for hi, lo, at, value in places if isinstance(value, bytes)]
    except Cancelled:
        raise
    except (NeonError, OSError) as error:
        log.warning("%s: no images of %d pages with long histories: %s", timeline, len(last_rows) - len(images), error)
    return ValueBatch.build(images)

"""The pages of records that are full-page images and nothing else (postgres_ext/waldec/full_pages.c).

Index builds, table rewrites and CREATE DATABASE write such records, with up to 32 pages each. A page that is stored on its own
needs no redo, and a read does not unpack the 31 others. Records that are compressed, or whose pages are on average less than a
quarter full, stay records.
"""

from ctypes import c_size_t, c_void_p

import numpy as np
import numpy.typing as npt

from neon_services.ground.libraries import bind_waldec
from neon_services.wal.record_kinds import are_page_images
from neon_services.wal.records import REF_FPI, WalBatch

_PAGE_BYTES = 8192
_GROWTH_MAX = 4  # an empty page takes under 100 bytes of WAL, and a hash index begins with millions of them

_library = bind_waldec(waldec_restore_pages=(None, c_void_p, c_void_p, c_void_p, c_size_t, c_void_p, c_void_p))


def full_pages(batch: WalBatch, refs: np.ndarray) -> tuple[npt.NDArray[np.intp], bytes]:
    """Return the indexes of the block references that give a page without redo, and those pages, concatenated."""
    numbers = np.flatnonzero(refs["flags"] & REF_FPI)
    if not len(numbers):
        return numbers, b""
    records = batch.records[refs["rec"][numbers]]
    numbers = numbers[are_page_images(records) & (records["tot_len"] // records["nref"] >= _PAGE_BYTES // _GROWTH_MAX)]
    all_records, chosen = np.ascontiguousarray(batch.records), refs[numbers]
    pages, restored = np.empty((len(numbers), _PAGE_BYTES), np.uint8), np.empty(len(numbers), bool)
    _library().waldec_restore_pages(
        batch.blob, all_records.ctypes.data, chosen.ctypes.data, len(chosen), pages.ctypes.data, restored.ctypes.data
    )
    return numbers[restored], (pages if restored.all() else pages[restored]).tobytes()

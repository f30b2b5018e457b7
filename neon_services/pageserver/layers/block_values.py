"""Values out of stored blocks of a layer file to where they are wanted: checked, unpacked and copied by one C call.

Invariant: nothing of a block that fails its checksum is taken for a value.
"""

from ctypes import c_size_t, c_void_p

import numpy as np

from neon_services.ground.libraries import bind_native

#: ``struct neon_value`` of blocks.h.
VALUE_DTYPE = np.dtype(
    [
        ("block", np.uint64),  # address of the stored block
        ("out", np.uint64),  # address that the value is copied to
        ("number", np.uint32),  # of the block in its file
        ("stored", np.uint32),
        ("raw", np.uint32),
        ("crc", np.uint32),
        ("offset", np.uint32),  # of the value in the unpacked block
        ("length", np.uint32),
    ]
)

_library = bind_native(neon_copy_values=(c_size_t, c_void_p, c_size_t))


def copy_values(values: np.ndarray) -> int | None:
    """Copy values (of VALUE_DTYPE; those of one block are neighbours). The number of a damaged block, or None."""
    done = _library().neon_copy_values(values.ctypes.data, len(values))
    return None if done == len(values) else int(values["number"][done])

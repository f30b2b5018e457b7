"""Copying pieces of buffers in C: the places come from indexes, which may be wrong."""

import numpy as np
import pytest

from neon_services.pageserver.layers.gather import gather

BUFFERS = [np.frombuffer(content, np.uint8) for content in (b"0123456789", b"", b"abc")]


def gathered(pieces):
    return gather(BUFFERS, *np.array(pieces, np.uint64).reshape(-1, 3).T).tobytes()


@pytest.mark.parametrize("times", [0, 1, 20])
def test_pieces_come_in_order(times):
    assert gathered([(2, 0, 3), (1, 0, 0), (0, 8, 2), (0, 10, 0)] * times) == b"abc89" * times


@pytest.mark.parametrize("piece", [(3, 0, 0), (1 << 60, 0, 1), (1, 0, 1), (0, 8, 3), (0, 11, 0), (0, (1 << 64) - 1, 2)])
def test_a_piece_outside_its_buffer_is_refused(piece):
    with pytest.raises(IndexError):
        gathered([(0, 0, 1)] * 40 + [piece])

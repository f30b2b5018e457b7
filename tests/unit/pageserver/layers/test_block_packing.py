"""The fast compression level is for data on which it costs little space."""

import random

import numpy as np
import zstandard

from neon_services.pageserver.layers.block_packing import pack_blocks

BLOCK_BYTES, BLOCKS = 8200, 50


def test_text_is_as_small_in_a_delta_layer_as_in_an_image_layer():
    text, lengths = random.Random(1).randbytes(BLOCK_BYTES * BLOCKS // 2).hex().encode(), np.full(BLOCKS, BLOCK_BYTES)
    assert len(pack_blocks(text, lengths, fast=True).content) == len(pack_blocks(text, lengths).content) < 0.6 * len(text)


def test_blocks_of_both_levels_unpack():
    rng = random.Random(1)
    blocks = [rng.randbytes(rng.choice((1000, 4000))).hex().encode().ljust(BLOCK_BYTES) for _ in range(BLOCKS)]
    packed = pack_blocks(b"".join(blocks), np.full(BLOCKS, BLOCK_BYTES), fast=True)
    assert [zstandard.decompress(frame) for frame in np.split(packed.content, np.cumsum(packed.stored)[:-1])] == blocks
    assert packed.stored.tolist() != pack_blocks(b"".join(blocks), np.full(BLOCKS, BLOCK_BYTES)).stored.tolist()


def test_pages_on_which_huffman_coding_saves_little_are_stored_without_it():
    rng = random.Random(1)
    blocks = [bytes(rng.choices(range(170), k=4000)).ljust(BLOCK_BYTES) for _ in range(BLOCKS)]
    stored = pack_blocks(b"".join(blocks), np.full(BLOCKS, BLOCK_BYTES)).stored
    assert stored[1] < 4000 < np.median(stored) < 1.15 * stored[1]

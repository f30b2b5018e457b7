"""zlib reads the stream as one member with the right checksum, wherever the zeros are."""

import random
import zlib

from hypothesis import given
from hypothesis import strategies as st

from neon_services.pageserver.page_service.gzip_stream import ZEROS, GzipStream, compressed


@given(st.lists(st.sampled_from([ZEROS, b"repeated text " * 50, bytes(1000)]) | st.binary(), max_size=8))
def test_zlib_reads_what_was_written(parts: list[bytes]):
    stream, reader = GzipStream(), zlib.decompressobj(wbits=31)
    packed = b"".join(map(stream.compress, parts)) + stream.flush()
    assert reader.decompress(packed) == b"".join(parts)
    assert reader.eof and not reader.unused_data


async def test_batches_that_threads_compress_stay_in_order():
    rng = random.Random(1)
    parts = [rng.choice((ZEROS, b"", rng.randbytes(300_000))) for _ in range(60)]

    async def read():
        for part in parts:
            yield part

    assert zlib.decompress(b"".join([packed async for packed in compressed(read())]), wbits=31) == b"".join(parts)

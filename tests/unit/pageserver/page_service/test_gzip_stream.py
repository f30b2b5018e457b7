"""zlib reads the stream as one member with the right checksum, wherever the zeros are."""

import zlib

from hypothesis import given
from hypothesis import strategies as st

from neon_services.pageserver.page_service.gzip_stream import ZEROS, GzipStream


@given(st.lists(st.sampled_from([ZEROS, b"repeated text " * 50, bytes(1000)]) | st.binary(), max_size=8))
def test_zlib_reads_what_was_written(parts: list[bytes]):
    stream, reader = GzipStream(), zlib.decompressobj(wbits=31)
    packed = b"".join(map(stream.compress, parts)) + stream.flush()
    assert reader.decompress(packed) == b"".join(parts)
    assert reader.eof and not reader.unused_data

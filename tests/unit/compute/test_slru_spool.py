"""The spool takes exactly the SLRU segments out of a tar stream, however the stream is cut."""

import io
import random
import tarfile

import pytest

from neon_services.compute.datadir.slru_spool import SlruSpool
from neon_services.ground.errors import ProtocolViolation

SEGMENTS = {"pg_xact/0000": 32 * 8192, "pg_xact/00BB": 8192, "pg_multixact/members/14078": 16384, "pg_commit_ts/0001": 0}
OTHERS = {
    "PG_VERSION": 3,
    "pg_xact/../0000": 10,
    "pg_xact/" + "A" * 200: 700,
    "pg_xact/0002": 33 * 8192,
    "global/pg_control": 8192,
}


def make_tar(files: dict[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return stream.getvalue()


@pytest.mark.parametrize("piece", [7, 512, 5000, 1 << 30])
def test_segments_go_to_disk_and_the_rest_stays_a_tar(tmp_path, piece):
    rng = random.Random(piece)
    sizes = rng.sample(sorted((SEGMENTS | OTHERS).items()), len(SEGMENTS) + len(OTHERS))
    files = {name: rng.randbytes(size) for name, size in sizes}
    tar, directory = make_tar(files), tmp_path / "spool"
    SlruSpool(directory).write(make_tar({"pg_xact/0FFF": b"of an attempt that failed"}))
    spool = SlruSpool(directory)
    for at in range(0, len(tar), piece):
        spool.write(tar[at : at + piece])
    on_disk = {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    assert on_disk == {name: files[name] for name in SEGMENTS}
    assert not any(path.stat().st_mode & 0o077 for path in (directory, *directory.rglob("*")))
    with tarfile.open(fileobj=io.BytesIO(spool.getvalue())) as rest:
        assert {member.name: rest.extractfile(member).read() for member in rest} == {name: files[name] for name in OTHERS}


def test_a_stream_that_is_no_tar_is_refused(tmp_path):
    with pytest.raises(ProtocolViolation, match="not a tar file"):
        SlruSpool(tmp_path / "spool").write(b"x" * 600)

"""What initdb has made, kept in memory so that the next projects need no initdb, import or compression.

Invariant: each timeline gets a system identifier and an authentication nonce of its own, as from an initdb of its own.
"""

import dataclasses
import io
import secrets
import tarfile
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
import zstandard

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.compaction.partitions import RELATIONS_END
from neon_services.pageserver.ingest.import_datadir import read_data_directory
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.layers.format import HEADER_SIZE, pack_header, unfinished_path
from neon_services.pageserver.layers.image import ImageLayerWriter
from neon_services.pageserver.layers.layer import run_to_end
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import IMAGE, KEY_MIN, ValueBatch
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal.control_data import ControlFile


def _identifier(control: ControlFile) -> bytes:
    """Return the system identifier as it is stored in the first page of a WAL segment."""
    return control.system_identifier.to_bytes(8, "little")


def _image_name(checkpoint_lsn: Lsn) -> LayerName:
    """Return the name of the template's image layer.

    It lies just below the open layer, which begins at the checkpoint, because a read goes on only with older files.
    """
    return LayerName.image(KEY_MIN, RELATIONS_END, Lsn(checkpoint_lsn - 1))


@dataclass(frozen=True, slots=True)
class Template:
    control: ControlFile
    checkpoint_record: bytes
    image: bytes  #: the layer file of all relations, without its header
    others: dict[tuple[int, int], bytes]  #: the remaining values, by key
    sizes: dict[RelTag, int]
    #: The archive of the directory in zstd frames, cut at pg_control and then at each system identifier.
    frames: list[list[bytes]]

    @classmethod
    def read(cls, data: Path, pg_version: int, control: ControlFile, checkpoint_record: bytes, with_image: bool) -> "Template":
        """Read a template from a data directory, blocking.

        With ``with_image``, write a file beside that directory. Raises CorruptionError.
        """
        batches, sizes = read_data_directory(data, pg_version, control)
        values: dict[tuple[int, int], bytes] = {}
        for batch in batches:
            content, columns = bytes(batch.data) + batch.tail, (batch.key_hi, batch.key_lo, batch.offset, batch.length)
            values |= {(hi, lo): content[at : at + length] for hi, lo, at, length in np.column_stack(columns).tolist()}
        image = _take_relations(values, data.parent, control.checkpoint_lsn) if with_image else b""
        return cls(control, checkpoint_record, image, values, sizes, _frames(data, control))

    def to_bytes(self) -> bytes:
        """Return the template in a form that only the same release reads."""
        return zstandard.ZstdCompressor(write_checksum=True).compress(msgspec.msgpack.encode(self))

    @classmethod
    def parse(cls, content: bytes) -> "Template":
        """Read the result of ``to_bytes``. Raises CorruptionError."""
        try:
            return msgspec.msgpack.decode(zstandard.decompress(content), type=cls)
        except (zstandard.ZstdError, msgspec.DecodeError) as error:
            raise CorruptionError(f"the stored result of initdb is corrupt ({error}): install the libraries again") from None

    def new_control(self) -> ControlFile:
        """Return the control file with a new system identifier and nonce.

        The identifier has the time in its upper half, as initdb's has.
        """
        identifier, nonce = int(time.time()) << 32 | secrets.randbits(32), self.control.mock_authentication_nonce
        return dataclasses.replace(
            self.control, system_identifier=identifier, mock_authentication_nonce=secrets.token_bytes(len(nonce))
        )

    def archive(self, control: ControlFile) -> bytes:
        """``initdb.tar.zst`` of a directory with this control file."""
        compress = zstandard.ZstdCompressor().compress
        return compress(control.to_bytes()).join(compress(_identifier(control)).join(part) for part in self.frames)

    async def fill(self, timeline: Timeline, control: ControlFile) -> None:
        """Give a new timeline all values at the LSN of the checkpoint."""
        lsn, layer_map = control.checkpoint_lsn, timeline.layer_map
        name, environment = _image_name(lsn), layer_map.environment
        layer = layer_map.written(name, HEADER_SIZE + len(self.image))

        def write() -> None:
            environment.disk.mkdir(layer_map.directory)
            content, suffix = iter((pack_header(name, layer_map.owner), self.image)), unfinished_path(layer.path).suffix
            replace_durably(layer.path, content, staged_suffix=suffix, sync=environment.sync, disk=environment.disk)

        if self.image:
            await run_to_end(environment.writers, write)
            timeline.replace_layers(add=[layer])
        values = self.others | {keys.CONTROL_FILE: control.to_bytes()}
        timeline.ingest(ValueBatch.build((*key, lsn, IMAGE, value) for key, value in values.items()), lsn, INVALID_LSN)
        timeline.relations.set_all(dict(self.sizes), lsn)


def _take_relations(values: dict[tuple[int, int], bytes], directory: Path, lsn: Lsn) -> bytes:
    relations = sorted(key for key in values if key[0] << 64 < RELATIONS_END)
    name = _image_name(lsn)
    owner = LayerOwner(TenantShardId(TenantId.generate()), TimelineId.generate(), 0)
    writer = ImageLayerWriter(directory, name, owner, sync=False)
    key_hi, key_lo = np.array(relations, np.uint64).T
    writer.add(key_hi, key_lo, [values.pop(key) for key in relations])
    writer.finish()
    return (directory / name.local(owner.generation)).read_bytes()[HEADER_SIZE:]


def _frames(data: Path, control: ControlFile) -> list[list[bytes]]:
    buffer, compress = io.BytesIO(), zstandard.ZstdCompressor(level=3).compress
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(data, arcname="pgdata")
    parts = buffer.getvalue().split((data / "global/pg_control").read_bytes())
    return [[compress(piece) for piece in part.split(_identifier(control))] for part in parts]

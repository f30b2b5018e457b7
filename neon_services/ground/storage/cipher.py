"""The format of an encrypted object: a sequence of AES-256-GCM chunks, each of which can be decrypted alone.

A chunk has a header of 24 bytes (``NE``, the version, whether it is the last, the key ID, the object's random salt), 16 KiB of
content, and a tag of 16 bytes. The last chunk is shorter, and may be empty. The cipher's key derives from the data key, the
salt and the object's name; the nonce is the chunk's number. So chunks that were altered, reordered, truncated, renamed or mixed
are refused. An older version of a whole object is not.
"""

import hmac
import os
import struct
from collections.abc import Iterable, Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from neon_services.ground.errors import CorruptionError
from neon_services.ground.storage.keyring import DataKey

MAGIC = b"NE\x01"
CHUNK_BYTES = 16384
_HEADER = struct.Struct("3s?4s16s")
_OVERHEAD = _HEADER.size + 16
STORED_BYTES = CHUNK_BYTES + _OVERHEAD


class NotAuthentic(CorruptionError):
    """The stored bytes are not what was encrypted under this name."""

    def __init__(self, name: str, what: str) -> None:
        super().__init__(f"encrypted object {name} is corrupt ({what}): restore it from the bucket's versions or a copy")


def plain_size(stored_size: int) -> int:
    chunks, rest = divmod(stored_size, STORED_BYTES)
    return chunks * CHUNK_BYTES + max(0, rest - _OVERHEAD)


def _cipher(key: DataKey, salt: bytes, name: str) -> AESGCM:
    return AESGCM(hmac.digest(key.secret, salt + name.encode(), "sha256"))


def encrypt(key: DataKey, name: str, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """The stored form of the content that these pieces make up."""
    salt = os.urandom(16)
    cipher, number, rest = _cipher(key, salt, name), 0, b""
    header, last = (_HEADER.pack(MAGIC, is_last, bytes.fromhex(key.id), salt) for is_last in (False, True))
    for piece in pieces:
        view = memoryview(rest + piece)
        whole, parts = len(view) - len(view) % CHUNK_BYTES, list[bytes]()
        for at in range(0, whole, CHUNK_BYTES):
            parts += header, cipher.encrypt(number.to_bytes(12), view[at : at + CHUNK_BYTES], header)
            number += 1
        rest = bytes(view[whole:])
        yield b"".join(parts)
    yield last + cipher.encrypt(number.to_bytes(12), rest, last)


def key_id_of(name: str, stored: bytes) -> str:
    """Return the key ID in the header of the chunk that these bytes begin with. Raises NotAuthentic."""
    if len(stored) < _OVERHEAD or not stored.startswith(MAGIC):
        raise NotAuthentic(name, "it has no valid header")
    return str(_HEADER.unpack_from(stored)[2].hex())


def decrypt(key: DataKey, name: str, stored: bytes, first: int, count: int | None) -> bytes:
    """``count`` chunks from number ``first`` on, or all up to the last one. Raises NotAuthentic."""
    cipher, view, parts = _cipher(key, _HEADER.unpack_from(stored)[3], name), memoryview(stored), []
    for number, at in enumerate(range(0, len(view), STORED_BYTES), first):
        header = view[at : at + _HEADER.size]
        try:
            parts.append(cipher.decrypt(number.to_bytes(12), view[at + _HEADER.size : at + STORED_BYTES], header))
        except InvalidTag:
            raise NotAuthentic(name, f"chunk {number} fails authentication") from None
    if len(parts) != count and not _HEADER.unpack(header)[1]:
        raise NotAuthentic(name, "it is truncated")
    return b"".join(parts)

"""Keys of the encryption program age, which the control node need not have."""

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)


def new_key() -> tuple[str, str]:
    """Return a secret key and its recipient."""
    key = X25519PrivateKey.generate()
    secret = key.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
    return _bech32("age-secret-key-", secret).upper(), _bech32(
        "age", key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    )


def _bech32(prefix: str, key: bytes) -> str:
    """Encode a key as in BIP 173. A key's 256 bits fill 52 groups of five."""
    groups = _groups(int.from_bytes(key, "big") << 4, 52)
    checksum = 1
    for value in [*(ord(letter) >> 5 for letter in prefix), 0, *(ord(letter) & 31 for letter in prefix), *groups, *[0] * 6]:
        top, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ value
        for bit, term in enumerate(_GENERATOR):
            checksum ^= term * (top >> bit & 1)
    return f"{prefix}1" + "".join(_ALPHABET[group] for group in groups + _groups(checksum ^ 1, 6))


def _groups(number: int, count: int) -> list[int]:
    return [number >> 5 * position & 31 for position in reversed(range(count))]

"""Ranges of keys and LSNs in words: what is lost when a part of a layer cannot be read."""

from neon_services.ground.lsn import format_lsn
from neon_services.pageserver import keys
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, format_key, split_key

_OTHERS = {
    2: "prepared transactions",
    3: "the checkpoint",
    0x62: "files of logical replication and statistics",
    0x63: "replication origins",
    0x65: "the list of relations",
}


def describe(lost: LayerName) -> str:
    """Describe in words the keys and LSNs that a layer, or a part of it, covers."""
    what = _keys(lost.key_start, lost.key_end - 1)
    if lost.is_image:
        return f"{what}, as of {format_lsn(lost.lsn_start)}"
    return f"changes of {what}, from {format_lsn(lost.lsn_start)} to {format_lsn(lost.lsn_end - 1)}"


def _keys(first: int, last: int) -> str:
    if first == 0 and last >= KEY_MAX - 1:
        return "all pages"
    if first >> 120 == last >> 120 == 0:
        tag, block, last_block = keys.relation_of(*split_key(first)), first & 0xFFFF_FFFF, last & 0xFFFF_FFFF
        if tag == keys.relation_of(*split_key(last)) and tag.rel and block < last_block:
            end = "its end" if last_block == keys.SIZE_BLOCK else str(last_block)
            return f"relation {tag} from block {block} to {end}"
    one, other = _key(first), _key(last)
    return one if one == other else f"everything from {one} to {other}"


def _key(key: int) -> str:
    field1 = key >> 120
    if field1 == 0:
        tag, block = keys.relation_of(*split_key(key)), key & 0xFFFF_FFFF
        if not tag.rel:
            return f"the directory of database {tag.db}"
        return f"the size of relation {tag}" if block == keys.SIZE_BLOCK else f"block {block} of relation {tag}"
    if field1 == 1 and (kind := key >> 104 & 0xFFFF) < len(keys.SLRU_DIRECTORIES):
        return keys.SLRU_DIRECTORIES[kind]
    return _OTHERS.get(field1, f"key {format_key(key)}")

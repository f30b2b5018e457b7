"""Keys of the pageserver's objects in remote storage. The generation suffix is 8 hex digits; very old objects have none."""

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.shard import TenantShardId

INDEX_NAME = "index_part.json"


def tenant_prefix(shard: TenantShardId) -> str:
    """Return the prefix of all objects of a tenant shard, with a trailing slash."""
    return f"tenants/{shard}/"


def timelines_prefix(shard: TenantShardId) -> str:
    """Return the prefix of a tenant shard's timelines, with a trailing slash."""
    return f"tenants/{shard}/timelines/"


def timeline_prefix(shard: TenantShardId, timeline: TimelineId) -> str:
    """Return the prefix of a timeline's objects, with a trailing slash."""
    return f"{timelines_prefix(shard)}{timeline}/"


def layer_key(owner: LayerOwner, name: LayerName) -> str:
    """A layer object, under the name of whoever wrote it: after a split or a new attachment that is not the reader."""
    return timeline_prefix(owner.shard, owner.timeline_id) + name.remote(owner.generation)


def index_key(owner: LayerOwner) -> str:
    """The index object that a timeline writes in one generation."""
    return f"{timeline_prefix(owner.shard, owner.timeline_id)}{INDEX_NAME}-{owner.generation:08x}"


def parse_index_generation(object_name: str) -> int | None:
    """The generation of ``index_part.json[-<generation>]``, -1 without suffix, None for any other object name."""
    if object_name == INDEX_NAME:
        return -1
    prefix, dash, suffix = object_name.partition(f"{INDEX_NAME}-")
    if prefix or not dash or len(suffix) != 8 or set(suffix) - set("0123456789abcdef"):
        return None
    return int(suffix, 16)


def initdb_key(tenant: TenantId, timeline: TimelineId) -> str:
    """The archive of the data directory that a timeline was bootstrapped from; not per shard."""
    return f"tenants/{tenant}/timelines/{timeline}/initdb.tar.zst"

"""What computes, agents and pageservers tell the control plane about their own health, and what it tells operators."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from neon_services.ground.validation import about

MESSAGE_CHARACTERS = 500
MIRROR_LAG_MAX_S = 30


class Cause(StrEnum):
    """The label of the alert ClientsFail; docs/operate/alerts.md says for each what to do."""

    HANG = "hang"
    STALL = "stall"
    START = "start"
    SAFEKEEPERS = "safekeepers"
    PAGESERVER = "pageserver"
    COMPUTE_HOST = "compute_host"
    PROXY = "proxy"
    ADDRESS = "address"
    BUCKET = "bucket"
    DISK = "disk"
    FAILOVER = "failover"
    LOST_OBJECTS = "lost_objects"
    CONTROL_LOG = "control_log"
    MIRROR = "mirror"
    SOURCE = "source"
    LINK = "link"
    BACKUP = "backup"
    VERIFICATION = "verification"


class Problem(Struct, frozen=True):
    """Something that an operator has to know."""

    cause: Annotated[str, about(f"One of {', '.join(Cause)}; later releases may add others.")]
    message: Annotated[str, Meta(max_length=10 * MESSAGE_CHARACTERS)]
    blocks_clients: Annotated[bool, about("False if clients are served all the same.")] = True

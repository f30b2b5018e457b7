"""The two commands of the page service by which a compute host upgrades a timeline to a newer major.

``fullbackup TENANT TIMELINE LSN --catalogs`` gives a data directory with catalogs and sequences, and an empty file for each
other relation. ``upgrade TENANT NEW_TIMELINE TIMELINE LSN MAJOR`` takes what pg_upgrade has made of that, in COPY BOTH mode:
each message is a path, a zero byte and the next piece of that file. ``INHERITED`` comes last, and the answer, the new
timeline's last LSN, says that it is in the bucket.
"""

import re

import msgspec

from neon_services.protocols.aux_files import ORIGINS_FILE

TIMEOUT_S = 1800.0  #: the time limit of one run
OUTCOME_FILE = "upgrade.json"  #: compute_ctl leaves it for the compute agent
#: The paths of the relations that pg_upgrade has transferred, one on each line.
INHERITED = "neon.inherited"
#: What the pageserver stores of the new data directory.
STORED_FILE = re.compile(
    r"global/pg_control|(global|base/[0-9]{1,10})/(pg_filenode\.map|[0-9]{1,10}(_init|_fsm|_vm)?(\.[0-9]{1,4})?)"
    r"|(pg_xact|pg_multixact/members|pg_multixact/offsets)/[0-9A-F]{1,15}"
    f"|{ORIGINS_FILE}"  # from Postgres 17 on, pg_upgrade keeps the positions of subscriptions
)


class Target(msgspec.Struct, frozen=True):
    """The target of a major upgrade, in ``spec.upgrade``."""

    timeline_id: str
    #: The new timeline will replace the old one, so it must not silently lose anything that the old one does.
    in_place: bool = False


class Outcome(msgspec.Struct, frozen=True):
    """The result of a run."""

    problem: str = ""
    is_objection: bool = False  #: the data are the cause, so another attempt would fail, too
    columns: str | None = None  #: for a masked copy with a wildcard, the digests of the source's columns

    def encode(self) -> bytes:
        """The content of ``OUTCOME_FILE``."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, content: bytes) -> "Outcome":
        """Parse an outcome from JSON. Raises ValueError."""
        return msgspec.json.decode(content, type=cls)

"""The codes of errors on which a peer acts, so that it need not read their text.

In an HTTP answer the code is the member ``code`` beside ``msg``. An error that needs only its status has none.
"""

from enum import StrEnum


class ErrorCode(StrEnum):
    """The values are on the wire: never change one."""

    TENANT_NOT_ATTACHED = "TENANT_NOT_ATTACHED"  #: this pageserver lacks the tenant, until the reconciler attaches it
    NO_COMPUTE_CAPACITY = "NO_COMPUTE_CAPACITY"  #: no compute host has room for another running endpoint
    TOO_MANY_PAST_READS = "TOO_MANY_PAST_READS"  #: the project's computes of the past are all in use; one will become idle
    POSTGRES_CANNOT_START = "POSTGRES_CANNOT_START"  #: Postgres itself refuses, so a retry does not help
    REPLICA_NEEDS_PRIMARY = "REPLICA_NEEDS_PRIMARY"  #: the replica can start only after its primary has run
    DISK_HUNG = "DISK_HUNG"  #: the service's disk completes no write, so it answers every request with this error
    HOST_NOT_REACHED = "HOST_NOT_REACHED"  #: this control plane cannot reach a compute host that works; another one may
    NOT_RUNNING = "NOT_RUNNING"  #: the endpoint is suspended, and the request did not permit a start

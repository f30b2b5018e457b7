"""The attached tenants and timelines that cannot serve reads or compact, for the pageserver's status."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem

_OWN_ALERTS = (Cause.LOST_OBJECTS, Cause.VERIFICATION)


def problems_of(tenants: Iterable[Tenant]) -> list[Problem]:
    """Return one problem for each kind of fault, however many tenants have that fault."""
    found: dict[tuple[str, Cause], list[str]] = defaultdict(list)
    for tenant in tenants:
        for kind, cause, example in _faults(tenant):
            found[kind, cause].append(example)
    return [
        Problem(cause, f"{kind} ({len(examples)}): {examples[0]}"[:MESSAGE_CHARACTERS], cause not in _OWN_ALERTS)
        for (kind, cause), examples in found.items()
    ]


def _faults(tenant: Tenant) -> Iterator[tuple[str, Cause, str]]:
    if tenant.state == "Broken":
        yield "tenants failed to load", Cause.PAGESERVER, f"{tenant.shard}: {tenant.broken_reason}"
    elif tenant.state == "Attaching" and tenant.bucket_error:
        yield "tenants cannot be loaded from the bucket", Cause.BUCKET, f"{tenant.shard}: {tenant.bucket_error}"
    elif tenant.state == "Attaching" and tenant.has_refused_request:  # a restart loads sleeping tenants at leisure
        yield "requests wait for tenants that are still loading", Cause.PAGESERVER, str(tenant.shard)
    for timeline_id, reason in tenant.damaged.items():
        yield "timelines cannot be used, see docs/operate/corruption.md", Cause.LOST_OBJECTS, f"{timeline_id}: {reason}"
    for timeline in tenant.timelines.values():
        if failure := timeline.verifier.failure:
            kind = "compaction has stopped after a failed verification, see docs/operate/verification.md"
            yield kind, Cause.VERIFICATION, f"timeline {timeline.timeline_id} of tenant {tenant.shard}: {failure}"
        if timeline.broken_pages:
            kind = "timelines have pages that cannot be built, see docs/operate/verification.md"
            yield kind, Cause.VERIFICATION, f"timeline {timeline.timeline_id} of tenant {tenant.shard}: {timeline.broken_pages}"

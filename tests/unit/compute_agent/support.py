"""A request for an endpoint."""

from typing import Any

SPEC = {
    "tenant_id": "11" * 16,
    "timeline_id": "22" * 16,
    "pageserver_connstring": "postgresql://no_user@127.0.0.1:6400",
    "safekeeper_connstrings": ["127.0.0.1:5454"],
    "cluster": {"settings": [{"name": "port", "value": "1", "vartype": "integer"}], "roles": [], "databases": []},
}


def body(**changes: Any) -> dict[str, Any]:
    """A request, with other fields."""
    config = {"spec": SPEC, "compute_ctl_config": {"jwks": {"keys": []}}}
    return {"config": config, "pg_version": 15, "compute_units": 0.25, "suspend_timeout_seconds": 300} | changes

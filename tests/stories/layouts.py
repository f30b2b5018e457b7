"""Which hosts run which services, for the stories that need no arrangement of their own."""

from tests.stories.cluster import Groups

SERVERS = ("one", "two", "three")
#: One list for all stories with Prometheus or HAProxy, so that they share a mirror of packages.
MORE_PACKAGES = "age,haproxy,prometheus,prometheus-node-exporter"

#: As init.yml has them.
EVERY_SERVICE: Groups = {
    **{group: {host: {} for host in SERVERS} for group in ("storage_broker", "control_plane", "proxies", "computes")},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(SERVERS, 1)},
    "pageservers": {host: {"pageserver_node_id": number} for number, host in enumerate(SERVERS, 1)},
    "object_store": {"three": {}},
}


def two_proxies(first: str, second: str, third: str) -> Groups:
    """Return the smallest cluster with a standby and a floating address. The first host has the bucket, and no computes."""
    return {
        **{group: {first: {}} for group in ("storage_broker", "control_plane", "object_store")},
        "proxies": {first: {}, second: {}},
        "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate((first, second, third), 1)},
        "pageservers": {second: {"pageserver_node_id": 1}, third: {"pageserver_node_id": 2}},
        "computes": {second: {}, third: {}},
    }


TWO_PROXIES = two_proxies(*SERVERS)
#: The proxy shares no host with a compute.
ONE_PROXY: Groups = TWO_PROXIES | {"proxies": {"one": {}}}

"""Which hosts run which services, for the stories that need no arrangement of their own."""

from tests.stories.cluster import Groups

SERVERS = ("one", "two", "three")
#: One list for all stories with Prometheus or HAProxy, so that they share a mirror of packages.
MORE_PACKAGES = "haproxy,prometheus,prometheus-node-exporter"

#: As init.yml has them.
EVERY_SERVICE: Groups = {
    **{group: {host: {} for host in SERVERS} for group in ("storage_broker", "control_plane", "proxies", "computes")},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(SERVERS, 1)},
    "pageservers": {host: {"pageserver_node_id": number} for number, host in enumerate(SERVERS, 1)},
    "object_store": {"three": {}},
}
#: The first host has the proxy and the bucket, and the other two have the computes and the pageservers.
ONE_PROXY: Groups = {
    **{group: {"one": {}} for group in ("storage_broker", "control_plane", "proxies", "object_store")},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(SERVERS, 1)},
    "pageservers": {"two": {"pageserver_node_id": 1}, "three": {"pageserver_node_id": 2}},
    "computes": {"two": {}, "three": {}},
}
#: The smallest cluster with a standby and a floating address.
TWO_PROXIES: Groups = ONE_PROXY | {"proxies": {"one": {}, "two": {}}}

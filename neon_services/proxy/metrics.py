"""The proxy's metrics, by Neon's names where it has them. ``protocol`` is tcp, ws or http."""

from prometheus_client import Counter, Gauge, Histogram

CONNECTIONS = Counter("proxy_accepted_connections", "Client connections accepted", ["protocol"])
OPEN_CONNECTIONS = Gauge("proxy_open_client_connections", "Client connections that are open", ["protocol"])
FAILURES = Counter("proxy_errors", "Client connections that were refused or failed before a session was established", ["type"])
CANCELLATIONS = Counter("proxy_cancellation_requests", "Cancel requests, by whether a session was found for them", ["kind"])
CONTROL_PLANE_SECONDS = Histogram("proxy_console_request_latency", "Latency of control plane requests, in seconds", ["request"])
COMPUTE_SECONDS = Histogram(
    "proxy_compute_connection_latency_seconds",
    "Time from identifying the endpoint to a connection with its compute, including any cold start",
    ["cold_start_info"],
)
POOLED_SESSIONS = Gauge("proxy_http_pool_opened_connections", "Sessions for SQL over HTTP, in use or waiting for it")
FAILED_OVER_SESSIONS = Counter("proxy_failed_over_sessions", "Connections closed because their endpoint moved to another host")
PGBOUNCER_SESSIONS = Gauge("proxy_pgbouncer_sessions", "Open sessions of Postgres clients at the poolers of endpoints")
KEPT_SESSIONS = Gauge("proxy_kept_sessions", "Open sessions that can outlive their compute")
DETACHED_SESSIONS = Gauge("proxy_detached_sessions", "Kept sessions that have no backend until their next statement")
RESUMED_SESSIONS = Counter("proxy_resumed_sessions", "Resumes of kept sessions, after a handover or a crash", ["reason"])
ENDED_SESSIONS = Counter("proxy_ended_sessions", "Kept sessions that were closed or could not resume", ["reason"])

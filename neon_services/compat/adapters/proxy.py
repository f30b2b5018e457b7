"""What the proxy offered when every client named its endpoint."""

from neon_services.proxy.https.sql_http import login_at, read_url
from neon_services.proxy.https.sql_pool import Login
from neon_services.proxy.naming import endpoint_of_host, target_of


def read_login(connection_string: str | None, zone: str) -> Login:
    """Raises BadRequest or Refusal."""
    url, options = read_url(connection_string)
    return login_at(target_of(endpoint_of_host(url.hostname, zone), options), url, options)

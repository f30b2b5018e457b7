"""extensions.md. tests/oracles/extensions runs the same list."""

from neon_services.protocols.extensions import SUPPORTED
from tools.reference.pages import filled, table


def page() -> str:
    rows = [
        (f"`{name}`", one.purpose, f"`postgresql-17-{one.package}`", f"`{one.preload}`" if one.preload else "")
        for name, one in SUPPORTED.items()
    ]
    return filled("extensions.md", {"extensions": table(("name", "purpose", "package on Debian 13", "preloads"), rows)})

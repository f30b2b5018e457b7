"""The file that names an OIDC provider, which neon-local passes on to the control plane."""

import re
import ssl
from pathlib import Path
from typing import Annotated, Any

import msgspec
from yarl import URL

from neon_services.ground.errors import ConfigError

_LOOPBACK = ("127.0.0.1", "localhost", "::1")


class OidcSettings(msgspec.Struct, forbid_unknown_fields=True):
    """The file of ``--oidc-config``."""

    issuer: str
    client_id: Annotated[str, msgspec.Meta(min_length=1)]
    console_url: str  #: where browsers reach the console
    client_secret: str = ""
    scopes: list[str] = msgspec.field(default_factory=lambda: ["openid", "profile", "email"])
    groups_claim: str = "groups"
    admin_groups: list[str] = []
    #: If this or the next list is set, only the users that they name and those of ``admin_groups`` sign in.
    allowed_groups: list[str] = []
    allowed_domains: list[str] = []
    ca_certificate: str = ""  #: PEM; "": the system's


def is_private(url: str) -> bool:
    """Return whether secrets may be sent to the URL: it uses HTTPS, or HTTP on loopback."""
    try:
        parsed = URL(url)
    except ValueError:
        return False
    return bool(parsed.host) and (parsed.scheme == "https" or (parsed.scheme == "http" and parsed.host in _LOOPBACK))


def read_oidc_settings(path: Path, console_url: str = "") -> OidcSettings:
    """Read and check the OIDC settings. ``console_url`` is the default for a file that has none. Raises ConfigError."""
    try:
        given = msgspec.json.decode(path.read_text(encoding="utf-8-sig"), type=dict[str, Any])
        settings = msgspec.convert({"console_url": console_url} | given, OidcSettings)
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(f"--oidc-config: {path}: {error}") from None
    for name in ("issuer", "console_url"):
        if not is_private(url := getattr(settings, name)):
            raise ConfigError(f"--oidc-config: {name} must be an https:// URL, not {url!r}")
    if "/.well-known/" in settings.issuer:
        raise ConfigError("--oidc-config: issuer is the discovery document's URL: remove /.well-known/ and what follows")
    for domain in settings.allowed_domains:
        if not re.fullmatch(r"[\w-]+(\.[\w-]+)*", domain, re.ASCII):
            raise ConfigError(f"--oidc-config: allowed_domains: write {domain!r} like example.org, in ASCII and without @ or *")
    try:
        ssl.create_default_context(cadata=settings.ca_certificate or None)
    except (ssl.SSLError, TypeError):
        raise ConfigError("--oidc-config: ca_certificate must be the text of a PEM certificate, not a file's name") from None
    return settings

"""The client of the OIDC provider: authorization code flow with PKCE.

Invariants: only a sign-in talks to the provider, so keys and sessions work while it is down. Nothing of an ID token is used
before its signature, issuer, audience, expiry and nonce are checked.
"""

import asyncio
import base64
import hashlib
import json
import ssl
import time
from typing import Any
from urllib.parse import quote_plus

import aiohttp
import jwt
import msgspec
from yarl import URL

from neon_services.control_plane.state.model import Refused
from neon_services.control_plane.state.users import Identity
from neon_services.protocols.oidc_settings import OidcSettings, is_private

GROUPS_MAX = 1000  #: for each user
_ALGORITHMS = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"]
_TIMEOUT_S = 8.0  # of one request; a sign-in makes four, and the proxy waits 30 s for a GET
_DISCOVERY_LIFE_S = 60.0
_ANSWER_MAX_BYTES = 1 << 20
_LEEWAY_S = 60
_TEXT_MAX = 256
_GOOGLE = "https://accounts.google.com"


class _Metadata(msgspec.Struct):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: list[str] = msgspec.field(default_factory=lambda: ["client_secret_basic"])


def challenge_of(verifier: str) -> str:
    """Return the PKCE challenge of a verifier, by the method S256."""
    return base64.urlsafe_b64encode(hashlib.sha256(verifier.encode(errors="replace")).digest()).decode().rstrip("=")


class Provider:
    """The client of one OIDC provider. Its methods raise Refused, with a message for the person who is signing in."""

    def __init__(self, settings: OidcSettings) -> None:
        self.settings = settings
        self._tls = ssl.create_default_context(cadata=settings.ca_certificate or None)
        self._known: tuple[_Metadata, float] | None = None
        self._discovering = asyncio.Lock()  # anybody can begin a sign-in

    async def authorization_url(self, redirect_uri: str, state: str, nonce: str, verifier: str) -> URL:
        return URL((await self._metadata()).authorization_endpoint).update_query(
            response_type="code",
            client_id=self.settings.client_id,
            redirect_uri=redirect_uri,
            scope=" ".join(dict.fromkeys(["openid", *self.settings.scopes])),
            state=state,
            nonce=nonce,
            code_challenge=challenge_of(verifier),
            code_challenge_method="S256",
        )

    async def identify(self, code: str, redirect_uri: str, nonce: str, verifier: str) -> Identity:
        """Exchange the provider's authorization code for the person's identity."""
        metadata, settings = await self._metadata(), self.settings
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": redirect_uri, "code_verifier": verifier}
        headers = {}
        if settings.client_secret and "client_secret_basic" in metadata.token_endpoint_auth_methods_supported:
            pair = f"{quote_plus(settings.client_id)}:{quote_plus(settings.client_secret)}"
            headers["Authorization"] = f"Basic {base64.b64encode(pair.encode()).decode()}"
        else:
            form |= {"client_id": settings.client_id} | (
                {"client_secret": settings.client_secret} if settings.client_secret else {}
            )
        tokens = await self._ask("POST", metadata.token_endpoint, headers, form)
        # Fetched for each sign-in, so that a rotated key counts at once and a withdrawn one no longer.
        claims = self._verified(str(tokens.get("id_token")), await self._ask("GET", metadata.jwks_uri), nonce)
        more: dict[str, Any] = {}
        if metadata.userinfo_endpoint:  # some providers have the groups only there
            more = await self._ask("GET", metadata.userinfo_endpoint, {"Authorization": f"Bearer {tokens.get('access_token')}"})
            if more.get("sub") != claims["sub"]:
                raise Refused(401, "the provider's userinfo is about another user than its ID token")
        groups = sorted({*self._groups(claims), *self._groups(more)})
        if not groups and isinstance(elsewhere := claims.get("_claim_names"), dict) and settings.groups_claim in elsewhere:
            raise Refused(403, "the provider has left out your groups, which are too many: let it send only those with roles")
        if len(groups) > GROUPS_MAX:
            raise Refused(403, f"the provider has sent more than {GROUPS_MAX} groups: let it send only those that have roles")
        claims |= more
        self._admit(claims, groups)
        # Owners choose users by this address, so one that a person could have typed is left out.
        email = "" if claims.get("email_verified") in (False, "false") else _text(claims.get("email"))
        # Without an address the name identifies the person, and many providers let everybody edit the display name.
        display, login = _text(claims.get("name")), _text(claims.get("preferred_username"))
        return Identity(settings.issuer, claims["sub"], (display or login) if email else (login or display), email, groups)

    def _admit(self, claims: dict[str, Any], groups: list[str]) -> None:
        settings, address = self.settings, _text(claims.get("email"))
        if settings.issuer == _GOOGLE:  # a private account there can have a verified address of any domain
            domain = _text(claims.get("hd"))
        else:
            domain = address.rpartition("@")[2] if "@" in address and claims.get("email_verified") in (True, "true") else ""
        is_member = not {*settings.allowed_groups, *settings.admin_groups}.isdisjoint(groups)
        is_of_domain = bool(domain) and domain.isascii() and domain.lower() in map(str.lower, settings.allowed_domains)
        if (settings.allowed_groups or settings.allowed_domains) and not (is_member or is_of_domain):
            raise Refused(403, "your account has neither a group nor a verified domain that may sign in: ask an administrator")

    def _verified(self, token: str, key_set: dict[str, Any], nonce: str) -> dict[str, Any]:
        settings = self.settings
        try:
            header = jwt.get_unverified_header(token)
            keys = [key for key in jwt.PyJWKSet.from_dict(key_set).keys if key.public_key_use in (None, "sig")]
            key = next((key for key in keys if header.get("kid") in (None, key.key_id)), None)
            if key is None:
                raise jwt.InvalidTokenError("the provider does not publish its key")
            if header.get("alg") not in _ALGORITHMS:
                raise jwt.InvalidAlgorithmError(f"its algorithm is none of {', '.join(_ALGORITHMS)}")
            claims: dict[str, Any] = jwt.decode(
                token,
                jwt.Key.load(key.key, header["alg"]),
                _ALGORITHMS,
                {"require": ["exp", "iat", "sub"]},
                audience=settings.client_id,
                issuer=settings.issuer,
                leeway=_LEEWAY_S,
            )
        except (jwt.PyJWTError, TypeError) as error:  # the latter for a key that does not fit the token's algorithm
            raise Refused(401, f"the provider's ID token is not valid: {error}") from None
        if claims.get("nonce") != nonce or claims.get("azp", settings.client_id) != settings.client_id:
            raise Refused(401, "the provider's ID token belongs to another sign-in")
        if not claims["sub"] or claims["sub"] != _text(claims["sub"]):
            raise Refused(401, "the provider's ID token has no usable subject")
        return claims

    def _groups(self, claims: dict[str, Any]) -> list[str]:
        name = self.settings.groups_claim
        found: Any = claims
        for part in [name] if name in claims else name.split("."):  # a claim's own name may be a URL
            found = found.get(part) if isinstance(found, dict) else None
        return [group for group in (found if isinstance(found, list) else [found]) if group and group == _text(group)]

    async def _metadata(self) -> _Metadata:
        issuer = self.settings.issuer
        try:
            async with asyncio.timeout(_TIMEOUT_S), self._discovering:
                if self._known is None or time.monotonic() > self._known[1]:
                    found = await self._ask("GET", f"{issuer.rstrip('/')}/.well-known/openid-configuration")
                    self._known = msgspec.convert(found, _Metadata), time.monotonic() + _DISCOVERY_LIFE_S
                metadata = self._known[0]
        except TimeoutError:
            raise _unreachable(issuer, "no answer in time") from None
        except msgspec.ValidationError as error:
            raise Refused(502, f"{issuer} is not an OIDC provider: {error}") from None
        if metadata.issuer != issuer:
            raise Refused(
                502, f"the provider calls itself {metadata.issuer}: configure exactly that as the issuer, not {issuer}"
            )
        if not is_private(metadata.authorization_endpoint):
            raise Refused(502, f"the provider's address {metadata.authorization_endpoint} does not use HTTPS")
        return metadata

    async def _ask(
        self, method: str, url: str, headers: dict[str, str] | None = None, form: dict[str, str] | None = None
    ) -> dict[str, Any]:
        if not is_private(url):
            raise Refused(502, f"the provider's address {url} does not use HTTPS")
        content, headers = b"", {"Accept": "application/json", **(headers or {})}
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S)) as session,
                session.request(method, url, headers=headers, data=form, ssl=self._tls, allow_redirects=False) as answer,
            ):
                while len(content) <= _ANSWER_MAX_BYTES and (chunk := await answer.content.readany()):
                    content += chunk
            body = json.loads(content)
        except (aiohttp.ClientError, TimeoutError) as error:
            raise _unreachable(url, str(error) or "no answer in time") from None
        except ValueError:
            body = None
        if not isinstance(body, dict):
            raise Refused(502, f"{url} has answered with status {answer.status} and no JSON object")
        if answer.status != 200:
            reason = _text(body.get("error_description")) or _text(body.get("error"))
            raise Refused(502, f"the provider has refused the request to {url} with status {answer.status}: {reason}")
        return body


def _unreachable(url: str, reason: str) -> Refused:
    return Refused(503, f"the sign-in provider does not answer at {url} ({reason}): try again later, or use an API key")


def _text(value: object) -> str:
    return "".join(filter(str.isprintable, value))[:_TEXT_MAX] if isinstance(value, str) else ""

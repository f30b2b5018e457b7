"""Sign-in for the console and for ``neonctl auth``: a small OAuth server in front of the OIDC provider.

So the provider knows one client with one redirect URI. Both of our clients use the authorization code flow with PKCE. What a
sign-in must remember is sealed into a cookie and then into the code, so that any control plane can serve its next step.
"""

import re
import secrets
import time
from typing import Any, TypeVar

import msgspec
from aiohttp import web
from yarl import URL

from neon_services.control_plane.api.access.oidc import Provider, challenge_of
from neon_services.control_plane.api.auditing import outcome_of
from neon_services.control_plane.api.authentication import cli_hash, session_hash
from neon_services.control_plane.api.middleware import Handler
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.api.sessions import LIFETIME_S, with_cookie
from neon_services.control_plane.state.audit_log import AuditLog, Event
from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.secrets import api_key_hash
from neon_services.control_plane.state.users import Identity, add_session, note_sign_in
from neon_services.ground.errors import NeonError
from neon_services.ground.http import json_response

OAUTH_PATH = "/api/v2/oauth"
_CONSOLE = "console"  # its client ID; any other is a command line tool
_ATTEMPT_LIFE_S, _CODE_LIFE_S = 600, 60
_STATE_MAX = 512


class _Client(msgspec.Struct):
    """The authorization request of the console or the CLI."""

    client_id: str
    redirect_uri: str
    state: str
    code_challenge: str


class _Attempt(msgspec.Struct):
    """A sign-in in progress, kept in the browser's cookie while the person is at the provider."""

    until: float
    client: _Client
    state: str
    nonce: str
    verifier: str


class _Code(msgspec.Struct):
    """The secrets of the session are chosen here, so that a second use of the code finds the session and is refused."""

    until: float
    client: _Client
    user_id: str
    token: str
    csrf_token: str


_Sealed = TypeVar("_Sealed", _Attempt, _Code)


class SignIn:
    """The routes below ``OAUTH_PATH``. They need no credentials."""

    def __init__(self, services: Services, audit_log: AuditLog, provider: Provider | None) -> None:
        self._services, self._audit_log, self._configured = services, audit_log, provider

    def application(self) -> web.Application:
        application = web.Application(middlewares=[_answer_errors])
        application.add_routes(
            [
                web.get("/.well-known/openid-configuration", self.metadata),
                web.get("/authorize", self.authorize),
                web.get("/callback", self.callback),
                web.post("/token", self.token),
            ]
        )
        return application

    @property
    def _provider(self) -> Provider:
        if self._configured is None:
            raise Refused(404, "this cluster has no sign-in: use an API key, or set control_plane_oidc_issuer in the inventory")
        return self._configured

    @property
    def _console(self) -> URL:
        return URL(self._provider.settings.console_url)

    def _url(self, rest: str = "") -> str:
        return str(self._console.with_path(OAUTH_PATH + rest))

    @property
    def _cookie(self) -> str:
        return "__Host-neon_sign_in" if self._console.scheme == "https" else f"neon_sign_in_{self._console.port}"

    async def metadata(self, _: web.Request) -> web.Response:
        return json_response(
            {
                "issuer": self._url(),
                "authorization_endpoint": self._url("/authorize"),
                "token_endpoint": self._url("/token"),
                "response_types_supported": ["code"],
                "grant_types_supported": ["authorization_code"],
                "code_challenge_methods_supported": ["S256"],
                "token_endpoint_auth_methods_supported": ["none"],
                "console_url": str(self._console),
            }
        )

    async def authorize(self, request: web.Request) -> web.Response:
        """Send the browser to the provider."""
        attempt = _Attempt(time.time() + _ATTEMPT_LIFE_S, self._client(request), *(secrets.token_urlsafe(32) for _ in range(3)))
        response = _redirect(
            await self._provider.authorization_url(self._url("/callback"), attempt.state, attempt.nonce, attempt.verifier)
        )
        # A Strict cookie would be absent when the provider redirects back.
        secure = self._console.scheme == "https"
        response.set_cookie(
            self._cookie, self._seal(attempt), max_age=_ATTEMPT_LIFE_S, httponly=True, samesite="Lax", secure=secure
        )
        return response

    def _client(self, request: web.Request) -> _Client:
        client = _Client(*(request.query.get(name, "") for name in _Client.__struct_fields__))
        if request.query.get("code_challenge_method") != "S256" or not re.fullmatch(
            r"[\w-]{43}", client.code_challenge, re.ASCII
        ):
            raise Refused(400, "a sign-in needs PKCE with the method S256")
        if max(map(len, msgspec.structs.astuple(client))) > _STATE_MAX:
            raise Refused(400, f"a parameter is longer than {_STATE_MAX} characters")
        if client.client_id == _CONSOLE:
            client.redirect_uri = str(self._console)
        elif not _is_on_this_computer(client.redirect_uri):
            raise Refused(400, "redirect_uri must begin with http://127.0.0.1:PORT/")
        return client

    async def callback(self, request: web.Request) -> web.Response:
        """Take the provider's answer, and send the browser back to our client with a code."""
        query, provider = request.query, self._provider
        attempt = self._open(request.cookies.get(self._cookie, ""), _Attempt)
        if attempt is None or query.get("state") != attempt.state:
            raise Refused(400, "this sign-in has expired, or began in another browser or tab: start it again")
        if query.get("iss", provider.settings.issuer) != provider.settings.issuer:
            raise Refused(400, "the answer comes from another provider")
        if "error" in query:
            raise Refused(403, f"the provider has refused the sign-in: {query.get('error_description') or query['error']}")
        identity = await provider.identify(query.get("code", ""), self._url("/callback"), attempt.nonce, attempt.verifier)
        await self._note(identity)
        client = attempt.client
        code = _Code(time.time() + _CODE_LIFE_S, client, identity.user_id, secrets.token_urlsafe(32), secrets.token_urlsafe(32))
        back = URL(client.redirect_uri)
        if client.client_id == _CONSOLE:  # a fragment reaches no server's log
            back = back.with_fragment(f"code={self._seal(code)}")
        else:
            back = back.update_query(code=self._seal(code), **({"state": client.state} if client.state else {}))
        response = _redirect(back)
        response.del_cookie(self._cookie, secure=self._console.scheme == "https")
        return response

    async def _note(self, identity: Identity) -> None:
        now, is_admin = time.time(), not set(identity.groups).isdisjoint(self._provider.settings.admin_groups)
        name, status = identity.email or identity.name or identity.subject, 503
        try:
            await self._services.log.decide(
                f"sign-in of {identity.user_id}",
                lambda state: note_sign_in(state, identity, now, now + LIFETIME_S, in_admin_group=is_admin),
            )
            status = 200
        except Refused as error:
            status = error.status
            raise
        finally:
            event = Event(self._audit_log.new_id(), 0, name, "sign-in", "POST", "/session", None, status=status)
            self._audit_log.record(
                msgspec.structs.replace(event, user_id=identity.user_id, user_name=name, outcome=outcome_of(status))
            )

    async def token(self, request: web.Request) -> web.Response:
        """Exchange a code for a session: a cookie for the console, and a bearer token for others."""
        form = {name: value for name, value in (await request.post()).items() if isinstance(value, str)}
        code = self._open(form.get("code", ""), _Code) if form.get("grant_type") == "authorization_code" else None
        if code is None or (form.get("client_id"), challenge_of(form.get("code_verifier", ""))) != (
            code.client.client_id,
            code.client.code_challenge,
        ):
            raise Refused(400, "the code has expired, or belongs to another sign-in: sign in again")
        is_console, bearer = code.client.client_id == _CONSOLE, f"nses_{code.token}"
        digest = session_hash(code.token, code.csrf_token) if is_console else cli_hash(api_key_hash(bearer))

        def begin(state: State) -> int:
            user, now = state.users.get(code.user_id), time.time()
            if user is None or digest in user.sessions:
                raise Refused(400, "the code was used already: sign in again")
            add_session(user, digest, now, user.groups_until)
            return int(user.groups_until - now)

        life_s = await self._services.log.decide(f"session of user {code.user_id}", begin)
        if is_console:
            return with_cookie(request, {"csrf_token": code.csrf_token}, code.token, life_s)
        return json_response({"access_token": bearer, "token_type": "Bearer", "expires_in": life_s})

    def _seal(self, value: _Attempt | _Code) -> str:
        sealed = self._services.seal.seal(msgspec.json.encode(value).decode(), _purpose(type(value)))
        return sealed.translate(str.maketrans("+/=", "-_."))

    def _open(self, text: str, kind: type[_Sealed]) -> _Sealed | None:
        """Decrypt and decode a sealed value. Return None if the value is forged or has expired."""
        try:
            content = self._services.seal.open(text.translate(str.maketrans("-_.", "+/=")), _purpose(kind))
        except (NeonError, ValueError):
            return None
        value = msgspec.json.decode(content, type=kind)
        return value if value.until > time.time() else None


def _purpose(kind: type) -> str:
    """Return the associated data for sealing this type.

    The same key seals passwords under their roles' names, which cannot contain a zero byte.
    """
    return f"\0sign-in{kind.__name__}"


def _is_on_this_computer(uri: str) -> bool:
    """Return whether a redirect URI is on loopback.

    A browser and yarl must agree on the host, so only the plainest form passes.
    """
    found = re.fullmatch(r"http://(?:127\.0\.0\.1|localhost):([0-9]{1,5})/[\w/.-]*", uri, re.ASCII)
    return found is not None and int(found[1]) < 65536


def _redirect(to: URL) -> web.Response:
    return web.Response(status=302, headers={"Location": str(to)})


@web.middleware
async def _answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    response: web.StreamResponse
    try:
        response = await handler(request)
    except NeonError as error:
        status = error.status if isinstance(error, Refused) else 503
        if request.path.endswith(("/authorize", "/callback")):  # a person reads it in the browser
            response = web.Response(status=status, text=f"Sign-in failed: {error}\n")
        else:
            body: dict[str, Any] = {"error": "invalid_grant" if status == 400 else "temporarily_unavailable"}
            response = json_response(body | {"error_description": str(error), "message": str(error)}, status)
    response.headers.update(
        {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff", "Referrer-Policy": "no-referrer"}
    )
    return response

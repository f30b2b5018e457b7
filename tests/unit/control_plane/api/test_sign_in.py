"""Sign-in against a provider that can misbehave. tests/clients/test_sign_in.py has a real one, and real clients."""

import json
import time
from unittest.mock import patch

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from cryptography.hazmat.primitives.asymmetric import ec
from yarl import URL

from neon_services.control_plane.api.access.oidc import OidcSettings, Provider, challenge_of
from neon_services.control_plane.server import make_server
from neon_services.ground.errors import ConfigError
from neon_services.protocols.oidc_settings import read_oidc_settings
from tests.unit.control_plane.api.support import services as services

OAUTH, CONSOLE, CALLBACK, VERIFIER = "/api/v2/oauth", "http://127.0.0.1:9/", "http://127.0.0.1:4711/callback", "v" * 43
ASKED = {"client_id": "neonctl", "redirect_uri": CALLBACK, "state": "s", "code_challenge_method": "S256"}
ASKED["code_challenge"] = challenge_of(VERIFIER)


class FakeProvider:
    def __init__(self):
        self.published = self.signing = ec.generate_private_key(ec.SECP256R1())
        self.claims, self.userinfo, self.metadata, self.algorithm, self.nonce = {}, {}, {}, "ES256", ""
        application = web.Application()
        application.router.add_route("*", "/{name:.*}", self._answer)
        self.server = TestServer(application)

    @property
    def issuer(self):
        return f"http://127.0.0.1:{self.server.port}"

    async def _answer(self, request):
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": "neon", "sub": "7", "iat": now, "exp": now + 60, "nonce": self.nonce} | self.claims
        claims = {name: value for name, value in claims.items() if value is not None}
        key = self.signing and jwt.Key.load(self.signing, self.algorithm)
        names = ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint")
        return web.json_response(
            {
                "jwks_uri": {"keys": [jwt.algorithms.ECAlgorithm.to_jwk(self.published.public_key(), as_dict=True)]},
                "token_endpoint": {"access_token": "a", "id_token": jwt.encode(claims, key, self.algorithm)},
                "userinfo_endpoint": {"sub": "7", "email": "ada@example.org"} | self.userinfo,
            }.get(
                request.match_info["name"], {"issuer": self.issuer} | {n: f"{self.issuer}/{n}" for n in names} | self.metadata
            )
        )


@pytest.fixture
async def provider():
    fake = FakeProvider()
    async with fake.server:
        yield fake


@pytest.fixture
async def client(services, provider):
    settings = OidcSettings(provider.issuer, "neon", CONSOLE, "secret", admin_groups=["ops"])
    async with TestClient(TestServer(make_server(services, None, provider=Provider(settings)))) as found:
        yield found


async def begin(client, **changes):
    return await client.get(f"{OAUTH}/authorize", params=ASKED | changes, allow_redirects=False)


async def come_back(client, provider, asked=None, **changes):
    query = URL((await begin(client, **asked or {})).headers["Location"]).query
    provider.nonce = query["nonce"]
    return await client.get(f"{OAUTH}/callback", params={"code": "c", "state": query["state"]} | changes, allow_redirects=False)


async def redeem(client, back, **changes):
    code = URL(back.headers["Location"]).query["code"]
    form = {"grant_type": "authorization_code", "client_id": "neonctl", "code": code, "code_verifier": VERIFIER}
    return await client.post(f"{OAUTH}/token", data=form | changes)


async def sign_in(client, provider):
    token = (await (await redeem(client, await come_back(client, provider))).json())["access_token"]
    return {"Authorization": f"Bearer {token}"}


async def session_of(client, headers):
    return await (await client.get("/api/v2/session", headers=headers)).json()


async def test_a_user_is_a_subject_and_not_an_address(client, provider):
    first = await session_of(client, await sign_in(client, provider))
    provider.userinfo = {"email": "lovelace@example.org"}
    renamed = await session_of(client, await sign_in(client, provider))
    provider.claims = provider.userinfo = {"sub": "8"}
    heir = await session_of(client, await sign_in(client, provider))
    assert (first["name"], renamed["name"], heir["name"]) == ("ada@example.org", "lovelace@example.org", "ada@example.org")
    assert first["user_id"] == renamed["user_id"] != heir["user_id"]


async def test_an_unverified_address_is_not_shown(client, provider):
    provider.userinfo = {"email_verified": False, "name": "Mallory"}
    assert (await session_of(client, await sign_in(client, provider)))["name"] == "Mallory"
    provider.userinfo |= {"name": "ada@example.org", "preferred_username": "mallory"}
    assert (await session_of(client, await sign_in(client, provider)))["name"] == "mallory"


async def test_groups_that_the_provider_has_left_out_are_not_taken_for_none(client, provider):
    provider.claims = {"_claim_names": {"groups": "src1"}}
    assert "too many" in await (await come_back(client, provider)).text()


@pytest.mark.parametrize(
    ("claims", "is_google", "is_admitted"),
    [
        ({"email_verified": True}, False, True),
        ({}, False, False),
        ({"email_verified": True, "email": "ada@not-example.org"}, False, False),
        ({"groups": ["staff"]}, False, True),
        ({"groups": ["ops"]}, False, True),
        ({"groups": ["guests"], "hd": "example.org"}, False, False),
        ({"email_verified": True}, True, False),
        ({"hd": "example.org"}, True, True),
    ],
)
async def test_only_the_allowed_domains_and_groups_become_users(
    services, provider, monkeypatch, claims, is_google, is_admitted
):
    if is_google:
        monkeypatch.setattr("neon_services.control_plane.api.access.oidc._GOOGLE", provider.issuer)
    limits = {"admin_groups": ["ops"], "allowed_groups": ["staff"], "allowed_domains": ["Example.org"]}
    provider.userinfo, settings = claims, OidcSettings(provider.issuer, "neon", CONSOLE, "secret", **limits)
    async with TestClient(TestServer(make_server(services, None, provider=Provider(settings)))) as client:
        assert ((await come_back(client, provider)).status != 403) == bool(services.log.state.users) == is_admitted


@pytest.mark.parametrize("place", ["claims", "userinfo"])
async def test_groups_count_as_of_the_last_sign_in(client, provider, place):
    setattr(provider, place, {"groups": ["ops", 5, None]})
    headers = await sign_in(client, provider)
    assert (await session_of(client, headers))["is_admin"]
    setattr(provider, place, {})
    await sign_in(client, provider)
    assert not (await session_of(client, headers))["is_admin"]


@pytest.mark.parametrize(
    "changes",
    [
        {"claims": {"exp": 1000}},
        {"claims": {"exp": None}},
        {"claims": {"aud": "another"}},
        {"claims": {"aud": ["neon", "another"], "azp": "another"}},
        {"claims": {"iss": "http://127.0.0.1:9"}},
        {"claims": {"nonce": "another"}},
        {"claims": {"nonce": None}},
        {"claims": {"sub": ""}, "userinfo": {"sub": ""}},
        {"userinfo": {"sub": "8"}},
        {"signing": ec.generate_private_key(ec.SECP256R1())},
        {"signing": None, "algorithm": "none"},
        {"signing": "secret" * 8, "algorithm": "HS256"},
    ],
)
async def test_a_token_that_proves_nothing_makes_no_user(client, provider, services, changes):
    vars(provider).update(changes)
    assert (await come_back(client, provider)).status == 401
    assert services.log.state.users == {}


async def test_a_rotated_key_counts_at_once(client, provider):
    await sign_in(client, provider)
    old, provider.published = provider.signing, ec.generate_private_key(ec.SECP256R1())
    provider.signing = provider.published
    assert (await come_back(client, provider)).status == 302
    provider.signing = old
    assert (await come_back(client, provider)).status == 401


async def test_an_answer_must_belong_to_this_browser_and_provider(client, provider, services):
    for changes in ({"state": "another"}, {"iss": "http://127.0.0.1:9"}):
        assert (await come_back(client, provider, **changes)).status == 400
    refused = await come_back(client, provider, error="access_denied", error_description="<b>no</b>")
    assert (refused.status, refused.content_type) == (403, "text/plain")
    state = URL((await begin(client)).headers["Location"]).query["state"]
    client.session.cookie_jar.clear()
    assert (await client.get(f"{OAUTH}/callback", params={"code": "c", "state": state})).status == 400
    assert services.log.state.users == {}


@pytest.mark.parametrize(
    "uri",
    [
        "https://example.org/",
        "http://127.0.0.1:1@example.org/",
        "http://127.0.0.1.example.org:1/",
        "http://127.0.0.1:99999/",
        "",
    ],
)
async def test_a_code_goes_only_to_this_computer_or_the_console(client, provider, uri):
    assert (await begin(client, redirect_uri=uri)).status == 400
    back = await come_back(client, provider, {"client_id": "console", "redirect_uri": uri})
    assert back.headers["Location"].startswith(f"{CONSOLE}#code=")


async def test_a_code_works_once_for_a_minute_and_only_with_its_verifier(client, provider):
    assert (await begin(client, code_challenge_method="plain")).status == 400
    back = await come_back(client, provider)
    for changes in ({"code_verifier": "w" * 43}, {"client_id": "console"}, {"code": "é"}, {"grant_type": "refresh_token"}):
        assert (await (await redeem(client, back, **changes)).json())["error"] == "invalid_grant"
    with patch("time.time", return_value=time.time() + 61):
        assert (await redeem(client, back)).status == 400
    assert [(await redeem(client, back)).status for _ in range(2)] == [200, 400]


async def test_a_session_ends_at_logout_or_after_half_a_day(client, provider):
    one, other = await sign_in(client, provider), await sign_in(client, provider)
    assert (await client.post("/api/v2/session", headers=one)).status == 403
    await client.delete("/api/v2/session", headers=one)
    assert [(await client.get("/api/v2/projects", headers=headers)).status for headers in (one, other)] == [401, 200]
    with patch("time.time", return_value=time.time() + 12 * 3600):
        assert (await client.get("/api/v2/projects", headers=other)).status == 401


async def test_keys_and_sessions_work_while_the_provider_is_down(client, provider):
    headers = await sign_in(client, provider)
    await provider.server.close()
    answer = await come_back(client, provider)
    assert answer.status == 503 and "use an API key" in await answer.text()
    for credentials in (headers, {"Authorization": "Bearer all"}):
        assert (await client.get("/api/v2/projects", headers=credentials)).status == 200


@pytest.mark.parametrize(
    ("metadata", "reason"),
    [
        ({"issuer": "http://127.0.0.1:9"}, "calls itself"),
        ({"authorization_endpoint": "javascript:x"}, "HTTPS"),
        ({"jwks_uri": 1}, "OIDC"),
    ],
)
async def test_a_misconfigured_provider_is_named(client, provider, metadata, reason):
    provider.metadata = metadata
    assert reason in await (await begin(client)).text()


@pytest.mark.parametrize(
    "change",
    [
        {"issuer": "http://id.example.org"},
        {"issuer": "https://id.example.org/.well-known/openid-configuration"},
        {"admin_group": "ops"},
        {"ca_certificate": "x"},
        {"allowed_domains": ["@example.org"]},
        {"allowed_domains": ["example.org, example.com"]},
    ],
)
def test_bad_settings_stop_the_start(tmp_path, change):
    (tmp_path / "oidc").write_text(
        json.dumps({"issuer": "https://id.example.org", "client_id": "n", "console_url": CONSOLE} | change)
    )
    with pytest.raises(ConfigError, match=f"--oidc-config.*{next(iter(change))}"):
        read_oidc_settings(tmp_path / "oidc")

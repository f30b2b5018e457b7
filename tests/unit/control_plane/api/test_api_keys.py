"""What a limited API key opens, and what not."""

from unittest.mock import AsyncMock

import pytest
from aiohttp.test_utils import TestClient

from neon_services.control_plane.nodes.computes import Computes
from tests.unit.control_plane.api.support import KEYS, MINE, THEIRS
from tests.unit.control_plane.api.support import client as client
from tests.unit.control_plane.api.support import services as services


@pytest.mark.parametrize(
    ("method", "path", "opens"),
    [
        ("GET", MINE, KEYS.keys()),
        ("GET", THEIRS, {"all", "reader"}),
        ("GET", "/api_keys", {"all", "reader"}),
        ("GET", f"{MINE}/roles/owner/reveal_password", {"all", "mine"}),
        ("GET", f"{MINE}/roles/root/reveal_password", {"all"}),
        ("GET", f"{MINE}/roles/%7Bodd%7D", KEYS.keys()),
        ("POST", f"{MINE}/roles/root/reveal_password", {"all"}),
        ("GET", f"{THEIRS}/roles/owner/reveal_password", {"all"}),
        ("GET", "/projects/mine/connection_uri?database_name=db&role_name=owner", {"all", "mine"}),
        ("GET", "/projects/mine/connection_uri?database_name=db&role_name=root", {"all"}),
        # a line feed, which ends the path for a pattern
        ("GET", "/projects/theirs/branches/br%0A/buckets", {"all", "reader"}),
    ],
)
async def test_who_gets_in(client: TestClient, method: str, path: str, opens: set[str]) -> None:
    found = {}
    for key in KEYS:
        async with client.request(method, f"/api/v2{path}", headers={"Authorization": f"Bearer {key}"}) as answer:
            found[key] = answer.status
    assert found == {key: 200 if key in opens else 403 for key in KEYS}


async def test_nobody_resets_the_password_of_a_superuser_with_a_key_for_one_project(client: TestClient) -> None:
    headers = {"Authorization": "Bearer mine"}
    async with client.post(f"/api/v2{MINE}/roles/root/reset_password", headers=headers) as answer:
        assert answer.status == 403 and "compute host" in (await answer.json())["message"]


async def test_times_and_numbers_that_nobody_could_write_again(client: TestClient) -> None:
    """The end of 9999 somewhere else is the year 10000 here; with it, nobody could list the branches any more."""
    headers = {"Authorization": "Bearer mine"}
    body = {"branch": {"expires_at": "9999-12-31T23:59:59-14:00"}}
    async with client.patch(f"/api/v2{MINE}", json=body, headers=headers) as answer:
        assert answer.status == 422
    async with client.get(f"/api/v2/projects/mine/branches?limit={'9' * 5000}", headers=headers) as answer:
        assert answer.status == 422


async def test_only_a_full_key_gets_the_passwords_in_a_schema(client, monkeypatch):
    dump = (
        "CREATE FUNCTION f() AS $$ CONNECTION ' $$;\nCREATE SUBSCRIPTION s CONNECTION 'password=''hidden''' PUBLICATION p;\n"
        "CREATE USER MAPPING FOR r SERVER s OPTIONS (\n    password E'a\nhidden',\n    \"user\" 'shown'\n);"
    )
    monkeypatch.setattr(Computes, "schema", AsyncMock(return_value=dump))
    for key in KEYS:
        answer = await client.get(f"/api/v2{MINE}/schema?db_name=db", headers={"Authorization": f"Bearer {key}"})
        text = (await answer.json())["sql"]
        assert ("hidden" in text, "'shown'" in text) == (key == "all", True)


async def test_an_endpoint_whose_host_does_not_answer_says_so(client):
    answer = await client.get("/api/v2/projects/mine/endpoints/ep-mine", headers={"Authorization": "Bearer all"})
    assert (await answer.json())["endpoint"]["host_unreachable"]

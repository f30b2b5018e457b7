"""Each error of the API has a code, and errors that a program must tell apart have different ones."""

import json

import pytest

from neon_services.protocols.api_errors import error_body
from neon_services.proxy.https.api_forward import _failure
from simulation.control_plane.nodes import ComputeHost, Refusal
from tests.unit.control_plane.api.support import play


def test_refusals_name_their_cause():
    async def script(world, ask, made):
        async def code(method, path, body=None):
            status, answer = await ask(method, path, body)
            return status, answer["code"]

        async def branch(**fields):
            return "/branches/" + (await ask("POST", "/branches", {"branch": fields}))[1]["branch"]["id"]

        main, parent, protected = f"/branches/{made['branch']['id']}", await branch(name="a"), await branch(protected=True)
        await branch(parent_id=parent.rpartition("/")[2])
        assert (await world.ask("GET", "/api/v2/projects/none", {}))[1]["code"] == "PROJECT_NOT_FOUND"
        assert await code("GET", "/none") == (404, "ROUTE_NOT_FOUND")
        assert await code("GET", "/branches/br-none") == (404, "BRANCH_NOT_FOUND")
        assert await code("GET", "/endpoints/ep-none") == (404, "ENDPOINT_NOT_FOUND")
        assert await code("GET", "/operations/none") == (404, "OPERATION_NOT_FOUND")
        assert await code("GET", f"{main}/roles/none") == (404, "ROLE_NOT_FOUND")
        assert await code("GET", f"{main}/databases/none") == (404, "DATABASE_NOT_FOUND")
        assert await code("GET", "/connection_uri?database_name=neondb") == (404, "ROLE_NOT_FOUND")
        assert await code("POST", "/branches", {"branch": {"name": "a"}}) == (409, "BRANCH_ALREADY_EXISTS")
        assert await code("DELETE", main) == (422, "BRANCH_IS_DEFAULT")
        assert await code("DELETE", parent) == (422, "BRANCH_HAS_CHILDREN")
        assert await code("DELETE", protected) == (422, "BRANCH_IS_PROTECTED")
        assert await code("POST", "/branches", {"branch": {"name": 1}}) == (422, "INVALID_REQUEST")
        assert await code("POST", f"{main}/roles", {"role": {"name": "neondb_owner"}}) == (409, "CONFLICT")

    play(script)


def test_a_misspelled_field_is_refused_and_an_unknown_one_ignored():
    async def script(_, ask, made):
        main = made["branch"]["id"]
        restore = {"source_branch_id": main, "source_timestmp": "2020-01-01T00:00:00Z", "preserve_under_name": "old"}
        for path, body, meant in (
            (f"/branches/{main}/restore", restore, "source_timestamp"),
            *(
                ("/branches", {"branch": {typo: True}}, "protected")
                for typo in ("protcted", "protectde", "protectedd", "prutected")
            ),
            ("/branches", {"branch": {"initSource": "schema-only"}}, "init_source"),
            ("/branches", {"brnach": {}}, "branch"),
            ("/branches", {"parent_lsn": "0/1"}, "branch.parent_lsn"),
            ("/branches", {"endpoints": [{"type": "read_write", "suspend_timeout_second": 60}]}, "suspend_timeout_seconds"),
        ):
            status, answer = await ask("POST", path, body)
            assert status == 422 and f"did you mean '{meant}'" in answer["message"]
        assert (await ask("GET", "/branches/count"))[1] == {"count": 1}
        assert (await ask("POST", "/branches", {"branch": {"parent_ids": [], "colour": "red"}}))[0] == 201

    play(script)


@pytest.mark.parametrize(("refusal", "answer"), [(507, (503, "NO_CAPACITY")), (422, (422, "INVALID_REQUEST"))])
def test_a_refusal_of_a_node_has_a_code(monkeypatch, refusal, answer):
    def refuse(*_):
        raise Refusal(refusal, "no")

    async def script(_, ask, made):
        monkeypatch.setattr(ComputeHost, "_wake", refuse)
        status, body = await ask("POST", f"/endpoints/{made['endpoints'][0]['id']}/start")
        assert (status, body["code"]) == answer

    play(script)


def test_every_status_has_a_code():
    assert all(error_body(status, "text")["code"] for status in range(400, 600))
    assert json.loads(_failure(502, "text").text)["code"] == "OUTCOME_UNKNOWN"

"""docs/reference/openapi.yaml and api.md describe the control plane's routes and request bodies."""

import inspect
import re
from unittest.mock import MagicMock

import msgspec
import pytest
import schemathesis
import yaml

from neon_services.control_plane.server import make_server, public_application
from neon_services.ground.openapi import Schemas
from tools.reference.pages import DIRECTORY, ROOT

DOCUMENT = yaml.safe_load((DIRECTORY / "openapi.yaml").read_text())


def key(method, path):
    return method.upper(), re.sub(r"{.*?}", "{}", path)


def handlers(application):
    routes = (route for route in application.router.routes() if route.method not in ("HEAD", "*"))
    return {key(route.method, route.resource.canonical): route.handler for route in routes}


OPERATIONS = {key(method, path): found for path, item in DOCUMENT["paths"].items() for method, found in item.items()}
HANDLERS = handlers(public_application(MagicMock()))


@pytest.mark.long
def test_the_document_is_valid_openapi():
    schemathesis.openapi.from_dict(DOCUMENT).validate()
    assert len({operation["operationId"] for operation in OPERATIONS.values()}) == len(OPERATIONS)
    for kind, name in re.findall(r"#/components/(\w+)/(\w+)", str(DOCUMENT)):
        assert name in DOCUMENT["components"][kind]


def test_the_routes_are_those_of_the_application():
    assert OPERATIONS.keys() == HANDLERS.keys()


def test_the_guide_lists_every_operator_route():
    served = {route for route in handlers(make_server(MagicMock(), None)) if route[1].startswith(("/control/", "/v1/"))}
    section = (DIRECTORY / "api.md").read_text().partition("## Operator API")[2].partition("\n## ")[0]
    assert {key(*route) for route in re.findall(r"\| `([A-Z]+) (/\S+)` \|", section)} == served


def test_the_query_parameters_are_those_that_handlers_read():
    source = "".join(
        path.read_text() for path in ROOT.glob("neon_services/control_plane/api/**/*.py") if path.stem != "sign_in"
    )
    read = set(re.findall(r'(?:query\.get(?:all)?\(|query\[|query_(?:number|flag)\(request, )"(\w+)"', source))
    parameters = (parameter for operation in OPERATIONS.values() for parameter in operation.get("parameters", ()))
    assert {parameter["name"] for parameter in parameters if parameter["in"] == "query"} == read


@pytest.mark.parametrize("route", sorted(HANDLERS), ids=" ".join)
def test_the_request_body_is_the_type_that_the_handler_decodes(route):
    decoded = re.findall(r"read_body\(request, (\w+)\)", inspect.getsource(HANDLERS[route]))
    declared = OPERATIONS[route].get("requestBody", {})
    assert re.findall(r"#/components/schemas/(\w+)", str(declared)) == decoded


def test_two_types_cannot_share_a_name():
    schemas = Schemas()
    schemas.of(msgspec.defstruct("Body", [("name", str)]))
    with pytest.raises(TypeError, match="two types of one API are named Body"):
        schemas.of(msgspec.defstruct("Body", [("size", int)]))

"""Typed HTTP handlers, and the OpenAPI paths and schemas that follow from their types.

A handler's return annotation is its response, so mypy checks the handler against what the document says. Types are
TypedDicts or msgspec structs, and a field's description is in its annotation (``validation.about``).
"""

import functools
import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Any, ParamSpec, Required, get_args, get_origin

import msgspec
from aiohttp import web

from neon_services.ground.http import json_response

Json = dict[str, Any]
P = ParamSpec("P")
_SCHEMAS = "#/components/schemas/{name}"


def shaped_like(kind: type, description: str | None = None) -> msgspec.Meta:
    """Return the annotation for a plain dict that has the fields of a type which the same document uses elsewhere."""
    return msgspec.Meta(description=description, extra_json_schema={"$ref": _SCHEMAS.format(name=kind.__name__)})


@dataclass(frozen=True, slots=True)
class Operation:
    """The declared parameters, body and result of a route."""

    summary: str = ""
    returns: Any = None
    body: Any = None
    query: Mapping[str, Any] = field(default_factory=dict)  #: types by name; optional unless ``Required[...]``
    errors: Iterable[int] = ()  #: beyond those that its whole API has
    status: int = 200
    also: Mapping[int, str] = field(default_factory=dict)  #: other successes, which have no body
    media_type: str = "application/json"
    role: str = ""  #: the least that a caller needs, in an API that has roles


def route(**declared: Any) -> Callable[[Callable[P, Awaitable[object]]], Callable[P, Awaitable[web.StreamResponse]]]:
    """Makes a handler of a function that returns a JSON value or a finished response. Takes the fields of ``Operation``.

    The summary is the first line of the function's docstring, and ``returns`` defaults to its return annotation.
    """

    def decorate(function: Callable[P, Awaitable[object]]) -> Callable[P, Awaitable[web.StreamResponse]]:
        summary = (inspect.getdoc(function) or "").partition("\n")[0].removesuffix(".")
        described = replace(Operation(summary, function.__annotations__["return"]), **declared)

        @functools.wraps(function)
        async def handler(*arguments: P.args, **options: P.kwargs) -> web.StreamResponse:
            value = await function(*arguments, **options)
            return value if isinstance(value, web.StreamResponse) else json_response(value, described.status)

        handler.__dict__["operation"] = described
        return handler

    return decorate


def operations_of(router: web.UrlDispatcher) -> dict[tuple[str, str], Operation]:
    """Return the operations by method and path, for the routes whose handlers have the ``route`` decorator."""
    return {
        (route.method, route.resource.canonical): route.handler.operation
        for route in router.routes()
        if route.resource is not None and route.method not in ("HEAD", "*") and hasattr(route.handler, "operation")
    }


class Schemas:
    """Turns types into JSON Schema, and collects the named ones for ``components``."""

    def __init__(self) -> None:
        self.named: Json = {}

    def of(self, kind: Any) -> Json:
        """Return a type's JSON schema, and register the named schemas that it uses.

        Raises TypeError if two different types have one name.
        """
        (schema,), named = msgspec.json.schema_components([kind], ref_template=_SCHEMAS)
        for name, found in named.items():
            # a class's docstring is for readers of the code
            public = {key: value for key, value in found.items() if key not in ("title", "description") and value != []}
            if self.named.setdefault(name, public) != public:
                raise TypeError(f"two types of one API are named {name}: rename one")
        return schema

    def content(self, kind: Any, media_type: str = "application/json") -> Json:
        """Return the OpenAPI ``content`` of a request or a response of this type."""
        return {"content": {media_type: {"schema": self.of(kind)}}}

    def describe(self, method: str, path: str, route: Operation, path_types: Mapping[str, Any] = {}) -> Json:
        """An Operation Object. It refers to ``components.responses`` for each of ``route.errors``."""
        parameters = [
            self._parameter(name, "path", Required[path_types.get(name, str)]) for name in re.findall(r"{(\w+)}", path)
        ]
        parameters += [self._parameter(name, "query", kind) for name, kind in route.query.items()]
        found: Json = {"summary": route.summary, "operationId": "_".join(re.findall(r"\w+", f"{method.lower()} {path}"))}
        found["parameters"] = parameters
        if route.body is not None:
            name = self.of(route.body).get("$ref", "").rpartition("/")[2]
            may_be_absent = name in self.named and "required" not in self.named[name]
            found["requestBody"] = {"required": not may_be_absent, **self.content(route.body)}
        found["responses"] = {
            str(route.status): {
                "description": HTTPStatus(route.status).phrase,
                **self.content(route.returns, route.media_type),
            },
            **{str(status): {"description": meaning} for status, meaning in route.also.items()},
            **{str(status): {"$ref": f"#/components/responses/{status}"} for status in sorted(set(route.errors))},
        }
        return found

    def _parameter(self, name: str, where: str, kind: Any) -> Json:
        required = get_origin(kind) is Required
        return {"name": name, "in": where, "required": required, "schema": self.of(get_args(kind)[0] if required else kind)}

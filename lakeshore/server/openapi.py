"""The OpenAPI document of a control plane, made from the routes that it serves."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route
from starlette.types import Receive, Scope, Send

from lakeshore.planes.protocol import MSGPACK, STREAM
from lakeshore.server.fields import Fields, Schema, invocation_id, name, nested, text
from lakeshore.server.http import JSON, Refusal, refused
from lakeshore.version import __version__

ANY_MAP: Final[Schema] = {"type": "object"}
BYTES: Final[Schema] = {"type": "string", "format": "binary"}
TEXT: Final[Schema] = {"type": "string"}
ERRORS: Final = {
    "400": "A field is invalid; the message names it.",
    "401": "The token is missing, unknown, revoked or expired.",
    "403": "The token's role may not do this, or a page of another site sent the request.",
    "404": "Nothing is here, or nothing that this token may see.",
    "405": "The route has other methods.",
    "408": "The body came too slowly.",
    "409": "The claim is lost, or the id is taken.",
    "412": "The file is no longer the one of If-Match.",
    "413": "The body is over the limit.",
    "416": "The file has no such bytes.",
    "429": "Too many open streams or unfinished uploads; see Retry-After.",
    "500": "The server failed; its log says why.",
    "503": "The store or the storage is unavailable; see Retry-After.",
    "507": "The storage is full.",
}
"""What each status of an error means."""
_PUBLIC_ERRORS: Final = ("400", "403", "405", "500", "503")
_FILE_ERRORS: Final = frozenset({"412", "416", "507"})


@dataclass(frozen=True, slots=True)
class Operation:
    """One method of a route, as the document describes it.

    `answers` has the schema of the answer by media type, `body_schema` that of a body that is no map.
    `limit` explains status 413. A `public` one needs no token. `headers` are those that it reads,
    `responses` further ones by status.
    """

    summary: str
    answers: Mapping[str, Schema] = field(default_factory=lambda: {JSON: ANY_MAP})
    query: Fields = field(default_factory=Fields)
    body: Fields | None = None
    body_schema: Schema | None = None
    media: str = MSGPACK
    limit: str = ERRORS["413"]
    public: bool = False
    headers: tuple[str, ...] = ()
    responses: Mapping[str, Schema] = field(default_factory=dict)


class ApiRoute(Route):
    """A route that describes its methods, and refuses others in the protocol's own form."""

    def __init__(
        self,
        path: str,
        endpoint: Callable[[Request], Awaitable[Response]],
        operations: Mapping[str, Operation],
    ) -> None:
        super().__init__(path, endpoint, methods=list(operations))
        self.operations = operations

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, or refuse its method."""
        request = Request(scope, receive, send)
        if self.methods and scope["method"] not in self.methods:
            allowed = ", ".join(sorted(self.methods))
            response = refused(request, Refusal("wrong_method", f"wants {allowed}."))
            response.headers["Allow"] = allowed
        else:
            scope["lakeshore.route"] = self.path  # for the log and the metrics
            response = await self.endpoint(request)
        await response(scope, receive, send)


def document(routes: Iterable[BaseRoute], *, auth: bool) -> dict[str, Any]:
    """Return the document; `auth` says whether requests need a token."""
    paths: dict[str, Any] = {}
    for route in routes:
        if isinstance(route, ApiRoute):
            paths[route.path] = {
                method.lower(): _described(route.path, method, operation)
                for method, operation in route.operations.items()
            }
    described: dict[str, Any] = {
        "openapi": "3.1.0",
        "info": {
            "title": "lakeshore control plane",
            "version": __version__,
            "description": "Durable jobs over HTTP. Bodies are msgpack; errors JSON or msgpack by Accept.",
        },
        "paths": paths,
    }
    if auth:
        described["components"] = {"securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}}
        described["security"] = [{"token": []}]
    return described


def content_of(*media: str, **fields: Any) -> dict[str, Schema]:
    """Return the schema of an answer with these fields, in msgpack and in other media types."""
    return dict.fromkeys((MSGPACK, *media), Fields(**fields).schema)


def error_response(description: str) -> Schema:
    """Return the description of an error's response."""
    content = {"schema": Fields(error=nested(Fields(code=text(), message=text()))).schema}
    return {"description": description, "content": {JSON: content, MSGPACK: content}}


def _described(path: str, method: str, operation: Operation) -> dict[str, Any]:
    required = operation.query.required
    errors = _PUBLIC_ERRORS if operation.public else ERRORS.keys() - _FILE_ERRORS
    described: dict[str, Any] = {
        "summary": operation.summary,
        "operationId": f"{method.lower()}{re.sub('[^a-z]+', '_', path)}".strip("_"),
        "parameters": [
            *(
                {"name": name, "in": "path", "required": True, "schema": _path_schema(path, name)}
                for name in re.findall(r"\{(\w+)\}", path)
            ),
            *(
                {"name": name, "in": "query", "required": name in required, "schema": field.schema}
                for name, field in operation.query.fields.items()
            ),
            *({"name": name, "in": "header", "schema": TEXT} for name in operation.headers),
        ],
        "responses": {
            "200": {
                "description": operation.summary,
                "content": {media: {"schema": schema} for media, schema in operation.answers.items()},
            },
            **{
                status: error_response(operation.limit if status == "413" else ERRORS[status])
                for status in sorted(errors)
            },
            **operation.responses,
        },
    }
    body = operation.body.schema if operation.body is not None else operation.body_schema
    if body is not None:
        is_required = operation.body is None or bool(operation.body.required)
        content = {operation.media: {"schema": body}}
        described["requestBody"] = {"required": is_required, "content": content}
    if operation.public:
        described["security"] = []
    return described


def _path_schema(path: str, parameter: str) -> Schema:
    if parameter == "signed":
        return TEXT
    is_id = parameter == "id" and "/invocations/" in path and path != STREAM.template
    return (invocation_id() if is_id else name()).schema

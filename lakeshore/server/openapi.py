"""The OpenAPI document of a control plane, generated from its routes."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from lakeshore.errors import LakeshoreError
from lakeshore.planes.protocol import MSGPACK, STREAM
from lakeshore.server.fields import Fields, Schema, invocation_id, name, nested, text
from lakeshore.server.http import JSON, Refusal, packed, refused
from lakeshore.version import __version__

ANY_MAP: Final[Schema] = {"type": "object"}
BYTES: Final[Schema] = {"type": "string", "format": "binary"}
TEXT: Final[Schema] = {"type": "string"}
ERRORS: Final = {
    "400": "A field is invalid; the message names it.",
    "401": "The token is missing, unknown, revoked or expired.",
    "403": "The token's role does not allow this request, or the request came from another site.",
    "404": "The resource does not exist, or is not visible to this token.",
    "405": "The route does not support this method.",
    "408": "The request body arrived too slowly.",
    "409": "The claim was lost, or the id is already in use.",
    "412": "The file no longer matches If-Match.",
    "413": "The request body exceeds the size limit.",
    "416": "The requested range is outside the file.",
    "429": "Too many open streams or unfinished uploads; see Retry-After.",
    "500": "Internal server error; see the server log.",
    "503": "The store or the storage is unavailable; see Retry-After.",
    "507": "The storage is full.",
}
"""The meaning of each error status."""
_PUBLIC_ERRORS: Final = ("400", "403", "405", "500", "503")
_FILE_ERRORS: Final = frozenset({"412", "416", "507"})


@dataclass(frozen=True, slots=True)
class Operation:
    """One method of a route, as the document describes it.

    `answers` maps media types to response schemas. `body_schema` is the schema of a body that is not a map.
    `limit` describes status 413. A `public` operation needs no token. `headers` lists the request headers
    that it reads, and `responses` describes additional responses by status.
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
    """A route that documents its methods, and rejects other methods with a protocol error response.

    The endpoint returns a response, or a map to send as msgpack. A `Refusal`, `ValueError` or
    `LakeshoreError` becomes an error response.
    """

    def __init__(
        self,
        path: str,
        endpoint: Callable[[Request], Awaitable[Mapping[str, Any] | Response]],
        operations: Mapping[str, Operation],
    ) -> None:
        super().__init__(path, endpoint, methods=list(operations))
        self.operations = operations

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, or reject it if its method is not allowed."""
        request = Request(scope, receive, send)
        if self.methods and scope["method"] not in self.methods:
            allowed = ", ".join(sorted(self.methods))
            message = f"method not allowed: expected {allowed}."
            response = refused(request, Refusal("wrong_method", message))
            response.headers["Allow"] = allowed
        else:
            scope["lakeshore.route"] = self.path  # for the log and the metrics
            response = await self._respond(request)
        await response(scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        try:
            answer = await self.endpoint(request)
        except (Refusal, ValueError, LakeshoreError) as exc:
            return refused(request, exc)
        except ClientDisconnect:
            return Response(status_code=499)  # never delivered
        return answer if isinstance(answer, Response) else packed(answer)


def document(routes: Iterable[ApiRoute], *, auth: bool) -> dict[str, Any]:
    """Return the OpenAPI document. `auth` is whether requests require a token."""
    paths: dict[str, Any] = {}
    for route in routes:
        paths[route.path] = {
            method.lower(): _described(route.path, method, operation)
            for method, operation in route.operations.items()
        }
    described: dict[str, Any] = {
        "openapi": "3.1.0",
        "info": {
            "title": "lakeshore control plane",
            "version": __version__,
            "description": (
                "Durable jobs over HTTP. Bodies are msgpack. Errors are JSON or msgpack, depending on the "
                "Accept header."
            ),
        },
        "paths": paths,
    }
    if auth:
        described["components"] = {"securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}}
        described["security"] = [{"token": []}]
    return described


def content_of(*media: str, **fields: Any) -> dict[str, Schema]:
    """Return the schema of a response with these fields, for msgpack and any additional media types."""
    return dict.fromkeys((MSGPACK, *media), Fields(**fields).schema)


def error_response(description: str) -> Schema:
    """Return the OpenAPI description of an error response."""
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

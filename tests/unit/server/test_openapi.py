"""The OpenAPI document has every route; tests/integration/server/fuzz_openapi.py sends requests by it."""

from __future__ import annotations

import re

import jsonschema  # type: ignore[import-untyped]
import pytest

from lakeshore.planes import protocol


def test_it_names_every_route_of_the_protocol(shared):
    reply = shared.get("/openapi.json").reply
    paths = {(method.upper(), path) for path, each in reply["paths"].items() for method in each}
    routes = {
        (each.method, each.template) for each in vars(protocol).values() if isinstance(each, protocol.Route)
    }
    assert routes <= paths
    served = {
        (method, route.path)
        for route in shared.app.routes
        for method in route.methods or ()
        if method != "HEAD"
    }
    assert paths == served


@pytest.mark.slow
def test_its_schemas_are_valid(shared):
    reply = shared.get("/openapi.json").reply
    distinct = {
        repr(content["schema"]): content["schema"]
        for each in reply["paths"].values()
        for operation in each.values()
        for body in (operation.get("requestBody", {}), *operation["responses"].values())
        for content in body.get("content", {}).values()
    }
    for schema in distinct.values():
        jsonschema.Draft202012Validator.check_schema(schema)
    ids = [operation["operationId"] for each in reply["paths"].values() for operation in each.values()]
    assert len(ids) == len(set(ids))


def test_it_declares_which_routes_need_a_token(shared_guarded):
    reply = shared_guarded.get("/openapi.json").reply
    assert reply["security"] == [{"token": []}]
    assert reply["paths"]["/healthz"]["get"]["security"] == []


def test_a_signed_url_needs_no_token(shared_guarded):
    reply = shared_guarded.get("/openapi.json").reply["paths"]["/v1/files/{signed}"]
    assert reply["get"]["security"] == reply["put"]["security"] == []
    assert {"200", "206", "403", "404", "412", "416"} <= reply["get"]["responses"].keys()
    assert {"200", "202", "403", "413"} <= reply["put"]["responses"].keys()


def test_the_documented_body_limits_are_enforced(serve):
    served = serve(body_limit=300 * 1024)
    reply = served.get("/openapi.json").reply["paths"]
    posts = [(path, each["post"]) for path, each in reply.items() if "post" in each]
    assert len(posts) > 10
    for path, operation in posts:
        refusal = operation["responses"]["413"]["description"]
        limit = 65_536 if "65,536" in refusal else 262_144 if "262,144" in refusal else 300 * 1024
        for size, over in ((limit, False), (limit + 1, True)):
            body = b"\xc7" + b"\0" * (size - 1)
            answer = served.post(re.sub(r"{\w+}", "x", path), body)
            assert (answer.status_code == 413) is over, (path, size, answer.text)


def test_every_error_status_is_documented(shared):
    reply = shared.get("/openapi.json").reply["paths"]
    statuses = {status for path in reply.values() for each in path.values() for status in each["responses"]}
    assert statuses >= {str(status) for status in protocol.STATUSES.values()}

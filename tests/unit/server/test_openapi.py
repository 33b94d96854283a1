"""The OpenAPI document has every route; tests/integration/server/fuzz_openapi.py sends requests by it."""

from __future__ import annotations

import re
from pathlib import Path

import jsonschema  # type: ignore[import-untyped]
import pytest

from lakeshore.planes import protocol
from lakeshore.planes.contract import LONGEST_SPAN
from lakeshore.planes.protocol import LONGEST, MOST_VALUES, OBJECT_BYTES, SMALL_LIMIT
from lakeshore.server import Options
from lakeshore.server.blobs import UPLOADS
from lakeshore.server.files import KEY_BYTES, LINE_BYTES
from lakeshore.server.http import JSON_BYTES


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


def test_the_limits_of_the_documentation_are_those_in_force():
    text = (Path(__file__).parents[3] / "docs" / "control-plane.md").read_text("utf-8")
    table = text.partition("## Limits")[2].partition("\n## ")[0]
    options = Options()
    for limit in (
        f"| {options.body_limit // 2**20} MiB |",
        f"| {SMALL_LIMIT // 1024} KiB | 413 |",
        f"| {JSON_BYTES // 1024} KiB | 413 |",
        f"{MOST_VALUES:,}, of which {LONGEST:,} in one list",
        f"| connections | {options.connections:,},",
        f"| {options.streams} |",
        f"| {options.hold:g} s |",
        f"| {options.header_bytes // 1024} KiB within {options.header_seconds:g} s |",
        "{0} s plus 1 s per KiB, with no pause longer than {0} s |".format(f"{options.body_seconds:g}"),
        f"| {options.stall_seconds:g} s | The server closes",
        f"| {UPLOADS} | 429",
        f"| {OBJECT_BYTES // 2**30} GiB | 413 |",
        f"| {KEY_BYTES} bytes of UTF-8, and 255 bytes per path segment | 400 |",
        f"| {LINE_BYTES} bytes of UTF-8 | 400 |",
        f"| {LONGEST_SPAN:,} seconds (ten years) | 400 |",
        f"| {options.field_lease / 3600:g} h |",
    ):
        assert limit in table, limit

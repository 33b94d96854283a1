"""Fuzzes a temporary control plane with schemathesis, based on its OpenAPI document.

    pip install schemathesis
    python -m tests.integration.server.fuzz_openapi --max-examples 300

This serves a new store on a free port, runs schemathesis with the given arguments, and exits with its code.

The module also provides hooks for what the schemas cannot express: msgpack bodies, in which fields marked
``binary`` are bytes, and strings whose limit is in bytes. Streams are requested with ``wait=0``, because the
stream of an unused journal never ends. Files behind signed URLs are not covered, as URLs cannot be guessed.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from typing import Any

import msgpack

try:
    import schemathesis  # type: ignore[import-not-found]
    from hypothesis import strategies as st
except ModuleNotFoundError:  # schemathesis may be installed in another environment
    schemathesis = None


CONFIG = """
[checks.negative_data_rejection]
expected-statuses = [400, 401, 403, 404, 405, 409, 413, 429]

# These have rules that no schema states, such as one field that excludes another. They may answer with 400.
[[operations]]
include-path-regex = "(content/(write|bytes)|limits/change|schedules/(set|swap)|presign|/tag)$"
checks.positive_data_acceptance.enabled = false
"""
BINARY = frozenset(
    {"args", "args_blob", "bytes", "envelope", "expected", "frame", "frames", "nonce", "result_blob"}
)
"""The fields whose strings stand for bytes."""


def without_binary_format(context: Any, schema: Any) -> None:
    """Let schemathesis generate strings for bytes, because it ignores the lengths of binary values."""
    if isinstance(schema, dict) and schema.get("format") == "binary":
        del schema["format"]
    if isinstance(schema, (dict, list)):
        for part in schema.values() if isinstance(schema, dict) else schema:
            without_binary_format(context, part)


def plain(value: Any, *, is_binary: bool = False) -> Any:
    """Convert a generated value to one that msgpack can encode."""
    if isinstance(value, dict):
        return {str(key): plain(each, is_binary=is_binary or key in BINARY) for key, each in value.items()}
    if isinstance(value, list):
        return [plain(each, is_binary=is_binary) for each in value]
    if isinstance(value, str) and is_binary:
        return value.encode("latin-1", "replace")
    if isinstance(value, float) and value.is_integer():  # in JSON Schema, 1.0 is an integer
        value = int(value)
    if isinstance(value, int) and not -(2**63) <= value < 2**64:
        return float(value)
    if isinstance(value, str):
        return value.encode("utf-8", "replace").decode()
    return (
        value
        if isinstance(value, (bytes, bool, int, float, type(None)))
        else bytes(getattr(value, "data", b""))
    )


def as_msgpack(context: Any, value: Any) -> bytes:
    """Pack a body."""
    if isinstance(value, bytes):
        return value
    body = plain(value)
    data: bytes = msgpack.packb(body)
    return data


def of_msgpack(context: Any, response: Any) -> Any:
    """Decode a response, converting values that JSON lacks to strings."""
    reader = msgpack.Unpacker(raw=False, strict_map_key=False)
    reader.feed(response.content)
    items = [shown(each) for each in reader]
    return (
        items[0] if response.headers.get("content-type", [""])[0] == "application/x-msgpack" else str(items)
    )


def shown(value: Any) -> Any:
    """Convert a value to JSON types."""
    if isinstance(value, dict):
        return {str(key): shown(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [shown(each) for each in value]
    return value.decode("latin-1") if isinstance(value, bytes) else value


def read_now(context: Any, case: Any, kwargs: dict[str, Any]) -> None:
    """Make a stream request return only the existing frames."""
    if case.path.endswith("/result/stream") and not case.query:
        case.query = {"wait": "0"}
    elif case.path.endswith("/result/stream") and "wait" not in case.query:
        case.query["wait"] = "0"


def decidable(context: Any, case: Any) -> bool:
    """Skip cases that are meant to violate a custom ``format``, which schemathesis cannot verify."""
    meta = getattr(case, "meta", None)
    told = getattr(getattr(getattr(meta, "phase", None), "data", None), "description", None)
    body = getattr(case, "body", None)
    return "`format`" not in (told or "") and not waits_within(body) and not has_huge_limit(body)


def has_huge_limit(value: Any) -> bool:
    """Return whether a body has a ``limit`` beyond the integers of msgpack, which `plain` makes a float."""
    if isinstance(value, list):
        return any(map(has_huge_limit, value))
    if not isinstance(value, dict):
        return False
    limit = value.get("limit")
    return (isinstance(limit, (int, float)) and limit >= 2**64) or has_huge_limit(list(value.values()))


def waits_within(body: Any) -> bool:
    """Return whether jobs of one request depend on each other, which may form a cycle."""
    items = body.get("items", [body]) if isinstance(body, dict) else []
    jobs = [each for each in items if isinstance(each, dict)] if isinstance(items, list) else []
    fields = [job.get(name) for job in jobs for name in ("after", "after_any")]
    needs = [id for field in fields if isinstance(field, list) for id in field]
    return any(job.get("invocation_id") in needs for job in jobs)


def teach() -> None:
    """Register the serializers, hooks and formats with schemathesis."""
    schemathesis.serializer("application/x-msgpack")(as_msgpack)
    schemathesis.deserializer("application/x-msgpack")(of_msgpack)
    schemathesis.hook("before_load_schema")(without_binary_format)
    schemathesis.hook("before_call")(read_now)
    schemathesis.hook("filter_case")(decidable)
    letters = st.characters(exclude_categories=("Cc", "Cs"))
    printable = st.characters(exclude_categories=("C", "Z"), exclude_characters="@:/?#[]")
    # requests removes dot segments from a path
    name = within(letters, 255).filter(lambda text: text not in ("", ".", ".."))
    part = within(st.characters(exclude_categories=("Cc", "Cs"), exclude_characters="/\\:"), 255)
    part = part.filter(lambda text: text not in ("", ".", ".."))
    schemathesis.openapi.format("name", name)
    schemathesis.openapi.format("tag", within(printable, 64).filter(lambda text: text and "," not in text))
    schemathesis.openapi.format("cron", st.sampled_from(["@daily", "0 3 * * *", "*/5 * * 1 1-5"]))
    schemathesis.openapi.format("time-zone", st.sampled_from(["UTC", "Europe/Berlin"]))
    schemathesis.openapi.format("name-or-nothing", within(letters, 255))
    schemathesis.openapi.format("line", within(printable, 2048).filter(bool))
    schemathesis.openapi.format("key", st.lists(part, min_size=1, max_size=3).map("/".join))


def within(alphabet: Any, most: int) -> Any:
    """Return a strategy for strings of at most `most` bytes."""
    return st.text(alphabet, max_size=most).filter(lambda text: len(text.encode()) <= most)


def serve() -> int:
    """Serve a new store while schemathesis runs, and return its exit code."""
    from lakeshore import Dispatch
    from lakeshore.server import Options, create_app
    from lakeshore.server.run import background

    environment = {**os.environ, "SCHEMATHESIS_HOOKS": "tests.integration.server.fuzz_openapi"}
    with (
        tempfile.NamedTemporaryFile("w", suffix=".toml") as config,
        Dispatch(":memory:") as plane,
        background(create_app(plane, Options(auth=False, hold=0.02))) as url,
    ):
        config.write(CONFIG)
        config.flush()
        program = [os.environ.get("SCHEMATHESIS", "schemathesis"), "--config-file", config.name]
        command = [*program, "run", f"{url}/openapi.json", *sys.argv[1:]]
        return subprocess.run(command, env=environment, check=False).returncode


if schemathesis is not None and __name__ != "__main__":
    teach()
if __name__ == "__main__":
    sys.exit(serve())

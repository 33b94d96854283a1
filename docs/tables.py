"""The reference tables of the guide, which generate.py writes into its pages."""

from __future__ import annotations

import argparse
import http.client
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import typer
from prometheus_client.parser import text_string_to_metric_families

from lakeshore import Dispatch, daemon, settings
from lakeshore.cli.app import app
from lakeshore.keys import _NAME_BYTES
from lakeshore.magics import commands
from lakeshore.planes.contract import LONGEST_ID, LONGEST_NAME, LONGEST_SPAN
from lakeshore.planes.health import MEANINGS
from lakeshore.planes.protocol import LONGEST, MOST_VALUES, OBJECT_BYTES, SMALL_LIMIT
from lakeshore.server import Options, create_app
from lakeshore.server.blobs import UPLOADS
from lakeshore.server.context import _STORAGE_SECONDS
from lakeshore.server.files import _SLOWEST_STORAGE, KEY_BYTES, LINE_BYTES
from lakeshore.server.http import _SLOWEST, JSON_BYTES
from lakeshore.server.producer import _WATCH_LIMIT, _WATCH_LIMIT_OF_TOKEN
from lakeshore.server.run import background
from lakeshore.states import TRANSITIONS

_CODE = re.compile(r"(`[^`]+`|(?<![\w-])--[a-z][a-z-]*|\bLAKESHORE_[A-Z_]+)")
_SPECIAL = re.compile(r"[\\*_<]|\[(?![^]]+\]\([\w-]+\.md)")
"""The characters that Markdown would interpret, except for the start of a link to a page of the guide."""


def _markdown(text: str) -> str:
    """Convert help text to one paragraph of Markdown, with flags and variables as code."""
    parts = _CODE.split(" ".join(text.split()))
    parts[::2] = [_SPECIAL.sub(r"\\\g<0>", part) for part in parts[::2]]
    parts[1::2] = [f"`{part.strip('`')}`" for part in parts[1::2]]
    return "".join(parts)


def _sentence(text: str) -> str:
    text = _markdown(text)
    ending = "" if text.endswith(".") else "."
    return f"{text[:1].upper()}{text[1:]}{ending}" if text else ""


def _table(heading: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [heading, ["---"] * len(heading), *rows]
    escaped = [[cell.replace("|", r"\|") for cell in line] for line in lines]
    return "\n".join(f"| {' | '.join(line)} |" for line in escaped)


def _section(title: str, text: str, rows: Sequence[Sequence[str]]) -> str:
    """Return the heading, the description and the arguments of one command."""
    arguments = _table(("Argument", "Description"), rows) if rows else ""
    return f"### `{title}`\n\n{_sentence(text)}\n\n{arguments}\n"


def _parser_sections(parser: argparse.ArgumentParser, description: str) -> Iterator[str]:
    """Yield the section of a parser, and those of its subcommands."""
    rows = []
    subcommands = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            subcommands += [(action.choices[each.dest], each.help) for each in action._choices_actions]
        elif action.dest != "help" and action.help != argparse.SUPPRESS:
            value = action.metavar or "|".join(action.choices or ()) or action.dest.upper()
            value = f"[{value}]" if action.option_strings and action.nargs == "?" else value
            words = [", ".join(action.option_strings), "" if action.nargs == 0 else str(value)]
            text = (action.help or "").replace("%%", "%")
            rows.append((f"`{' '.join(words).strip()}`", _sentence(text)))
    yield _section(parser.prog, description, rows)
    for inner, text in subcommands:
        yield from _parser_sections(inner, text or "")


def magics() -> str:
    """Return a section for each magic."""
    parsers = [commands.parser(name) for name in commands.COMMANDS]
    return "\n".join(part for each in parsers for part in _parser_sections(each, each.description or ""))


def _parameter_row(parameter: Any) -> tuple[str, str]:
    text = _sentence(parameter.help or "")
    value = parameter.metavar or max(parameter.opts, key=len).lstrip("-").upper()
    if parameter.param_type_name == "argument":
        return f"`{value}`", text
    flags = ", ".join([*parameter.opts, *parameter.secondary_opts])
    if parameter.is_flag:
        return f"`{flags}`", text
    if parameter.default not in (None, "") and "default" not in text.lower():
        text += f" Default: `{parameter.default}`."
    return f"`{flags} {value}`", text


def _command_sections(command: Any, title: str, common: Sequence[tuple[str, str]]) -> Iterator[str]:
    """Yield the section of a shell command, and those of its subcommands."""
    rows = [_parameter_row(each) for each in command.params if not each.hidden]
    text = f"{command.help} {command.epilog or ''}"
    if set(common) <= set(rows):
        rows = [row for row in rows if row not in common]
        text += " It also takes the common options."
    yield _section(title, text, rows)
    for name, inner in getattr(command, "commands", {}).items():
        yield from _command_sections(inner, f"{title} {name}", common)


def shell_commands() -> str:
    """Return a section for each shell command, and for the daemon."""
    group: Any = typer.main.get_command(app)
    common = [_parameter_row(each) for each in group.commands["queues"].params]  # it has no others
    worker = daemon.parser()
    sections = [
        _section("lakeshore COMMAND", "These are the common options.", common),
        *_command_sections(group, "lakeshore", common),
        *_parser_sections(worker, worker.description or ""),
    ]
    return "\n".join(sections)


def variables() -> str:
    """Return the table of environment variables."""
    rows = [(f"`{name}`", _sentence(text)) for name, text in settings.DESCRIPTIONS.items()]
    return _table(("Variable", "Description"), rows)


def transitions() -> str:
    """Return the table of the transitions between the states of a job."""
    rows = [
        (f"`{each.verb}`", ", ".join(sorted(each.sources)), each.target, "Yes" if each.guarded else "No")
        for each in TRANSITIONS
    ]
    return _table(("Transition", "From", "To", "Requires the claim"), rows)


def _scrape() -> str:
    """Return the metrics of a temporary server that has one job and has answered one request."""
    with tempfile.TemporaryDirectory() as folder, Dispatch(Path(folder, "jobs.sqlite")) as plane:
        plane.submit("gpu", b"job", id="job-1")
        server = create_app(plane, Options(auth=False, storage=folder))
        with background(server) as url:
            address = url.removeprefix("http://")
            with closing(http.client.HTTPConnection(address)) as connection:
                for _ in range(100):  # on a busy machine, the store may not answer the first ones in time
                    connection.request("GET", "/metrics")
                    text = connection.getresponse().read().decode()
                    if "lakeshore_requests_total{" in text and "lakeshore_store_up 1" in text:
                        return text
    raise RuntimeError(f"the server's metrics are incomplete:\n{text}")


def server_metrics() -> str:
    """Return the table of a server's metrics, including those that only PostgreSQL has."""
    found: dict[str, tuple[str, Sequence[str]]] = {}
    for family in text_string_to_metric_families(_scrape()):
        if not family.name.endswith("_created"):
            name = f"{family.name}_total" if family.type == "counter" else family.name
            labels = [label for label in family.samples[0].labels if label != "le"]
            found[name] = (family.documentation, labels)
    found |= {f"lakeshore_store_{name}": meaning for name, meaning in MEANINGS.items()}
    rows = []
    for name, (text, labels) in sorted(found.items()):
        braces = f"{{{', '.join(labels)}}}" if labels else ""
        rows.append((f"`{name}{braces}`", _sentence(text)))
    return _table(("Metric", "Description"), rows)


def server_limits() -> str:
    """Return the table of a server's limits, with the values that are in force by default."""
    default = Options()
    closed = "The server closes the connection."
    rows = [
        ("Request body (`--max-body`)", f"{default.body_limit // 2**20} MiB", "413"),
        ("Large data of one value (`--max-content`)", f"{default.content_limit // 2**30} GiB", "409"),
        ("Body of a request without job data, such as a poll", f"{SMALL_LIMIT // 1024} KiB", "413"),
        ("JSON request body", f"{JSON_BYTES // 1024} KiB", "413"),
        ("Values in one request body", f"{MOST_VALUES:,}, of which {LONGEST:,} in one list", "400"),
        ("Request bodies in memory", f"{default.all_bytes // 2**20} MiB", "503"),
        ("Request bodies in memory, per token", f"{default.token_bytes // 2**20} MiB", "429"),
        ("Delay or lease", f"{LONGEST_SPAN:,} seconds", "400"),
        ("Lease without heartbeats (`--legacy-lease`)", f"{default.field_lease / 3600:g} h", ""),
        ("Job id", f"{LONGEST_ID} characters from `A-Z a-z 0-9 _ -`", "400"),
        ("Job key, worker id, or name", f"{LONGEST_NAME} bytes of UTF-8 without control characters", "400"),
        ("File key", f"{KEY_BYTES} bytes of UTF-8, and {_NAME_BYTES} bytes per path segment", "400"),
        ("A string in the metadata of uploaded code", f"{LINE_BYTES} bytes of UTF-8", "400"),
        ("File size", f"{OBJECT_BYTES // 2**30} GiB", "413"),
        ("Unfinished uploads per namespace", f"{UPLOADS}", "429, or 507 if the storage is full"),
        (
            "Response time of the file storage",
            f"{_STORAGE_SECONDS:g} s, plus 1 s per {_SLOWEST_STORAGE / 2**20:g} MiB of the file",
            "503",
        ),
        ("Duration of a long poll", f"{default.hold:g} s", ""),
        ("Open streams per token (`--max-streams`)", f"{default.streams}", "429"),
        (
            "Journals and jobs that panels watch",
            f"{_WATCH_LIMIT_OF_TOKEN:,} per token, and {_WATCH_LIMIT:,} per request",
            "429",
        ),
        (
            "Connections (`--max-connections`)",
            f"{default.connections:,}, or fewer if the open file limit is lower",
            "The server closes the connection that has been idle the longest.",
        ),
        ("Idle time of a connection", f"{default.idle_seconds} s", closed),
        ("Request headers", f"{default.header_bytes // 1024} KiB within {default.header_seconds:g} s", ""),
        ("Trailers of a chunked body", f"{default.header_bytes // 1024} KiB", "400"),
        ("Duplicate length or `Host` headers, other codings than `chunked`, `CONNECT`", "Not allowed", "400"),
        ("Time to send a body", f"{default.body_seconds:g} s, plus 1 s per {_SLOWEST / 1024:g} KiB", "408"),
        ("Pause while sending a body", f"{default.body_seconds:g} s", "408"),
        ("Pause while reading a response", f"{default.stall_seconds:g} s", closed),
    ]
    return _table(("What is limited", "Limit", "If exceeded"), rows)


TABLES: dict[str, Callable[[], str]] = {
    "magics": magics,
    "shell-commands": shell_commands,
    "variables": variables,
    "transitions": transitions,
    "server-metrics": server_metrics,
    "server-limits": server_limits,
}

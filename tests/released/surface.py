"""All that users can name: Python names and arguments, commands, magics and their flags, HTTP routes.

``python tests/released/surface.py`` prints it as JSON. `surface.json` is what release 6808327e printed.
"""

from __future__ import annotations

import contextlib
import enum
import importlib
import inspect
import io
import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

MODULES: dict[str, tuple[str, ...]] = {
    "lakeshore": (),
    "lakeshore.conformance": (),
    "lakeshore.errors": (),
    "lakeshore.planes.postgres": ("PostgresDispatch",),
    "lakeshore.server": (),
    "lakeshore.wire": (),
    "lakeshore_widgets": (),
}
"""Documented modules, each with the names that are documented there; all public ones where it lists none."""
CELL_MAGICS = ("run", "submit")
_FLAG = re.compile(r"(?<![\w-])--?[a-zA-Z][\w-]*")


def python() -> dict[str, Any]:
    """Return each public name, and each public attribute of a class, with its parameters."""
    return {name: parameters(value) for module in MODULES for name, value in _public(module)}


def _public(module_name: str) -> Iterator[tuple[str, Any]]:
    module = importlib.import_module(module_name)
    for name in MODULES[module_name] or getattr(module, "__all__", None) or _own_names(module):
        value = getattr(module, name)
        yield f"{module_name}.{name}", value
        if inspect.isclass(value):
            ours = [base for base in value.__mro__ if base.__module__.startswith("lakeshore")]
            for attribute in sorted({attribute for base in ours for attribute in vars(base)}):
                if not attribute.startswith("_"):
                    yield f"{module_name}.{name}.{attribute}", getattr(value, attribute, None)


def _own_names(module: Any) -> list[str]:
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "").startswith("lakeshore")
    ]


def parameters(value: Any) -> str | None:
    """Return a callable's parameters as source text, each default as ``...``; None where it has none."""
    if not callable(value) or isinstance(value, enum.EnumType):  # an enumeration has Python's own signature
        return None
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return None
    empty = inspect.Parameter.empty
    bare = [
        each.replace(annotation=empty, default=empty if each.default is empty else ...)
        for each in signature.parameters.values()
    ]
    return str(inspect.Signature(bare))[1:-1].replace("=Ellipsis", "=...")


def _output(call: Callable[..., object], *args: object) -> str:
    """Return what `call` prints before it returns or exits."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
        call(*args)
    return output.getvalue()


def _flags(help_text: str) -> list[str]:
    return sorted(set(_FLAG.findall(help_text)) - {"-m"})  # from "python -m"


def commands() -> dict[str, list[str]]:
    """Return each command of the command line, and the worker's program, with its flags."""
    from lakeshore import cli, daemon

    found, left = {}, ["lakeshore"]
    while left:
        command = left.pop()
        help_text = _output(cli.main, [*command.split()[1:], "--help"])
        found[command] = _flags(help_text)
        listed = "".join(re.findall(r"^(?!Options|Arguments)\S.*:\n((?:  .*\n)+)", help_text, re.MULTILINE))
        left += [f"{command} {name}" for name in re.findall(r"^  (\S+)", listed, re.MULTILINE)]
    found["lakeshore.daemon"] = _flags(_output(daemon.main, ["--help"]))
    return found


def magics() -> dict[str, list[str]]:
    """Return each command and subcommand of the magics with its flags."""
    from IPython.core.interactiveshell import InteractiveShell

    shell = InteractiveShell.instance()
    shell.run_line_magic("load_ext", "lakeshore")
    overview = _output(shell.run_line_magic, "lakeshore", "help")
    # Before 0.5.0, the overview had no examples, and indented the commands by four spaces.
    indent = " " * (2 if "%%lakeshore run\n" in overview else 4)
    found, left = {}, re.findall(f"^{indent}([a-z]+) ", overview, re.MULTILINE)
    while left:
        command = left.pop()
        if command in CELL_MAGICS:
            help_text = _output(shell.run_cell_magic, "lakeshore", f"{command} --help", "pass")
        else:
            help_text = _output(shell.run_line_magic, "lakeshore", f"{command} --help")
        listed = help_text.partition("\npositional arguments:\n")[2].partition("\n\n")[0]
        left += [f"{command} {name}" for name in re.findall(r"^    ([a-z]+) ", listed, re.MULTILINE)]
        found[command] = _flags(help_text)
    return found


def routes() -> dict[str, list[str]]:
    """Return each route of a control plane with its parameters and the fields of its request body."""
    import httpx

    from lakeshore import Dispatch
    from lakeshore.server import Options, create_app
    from lakeshore.server.run import background

    with Dispatch(":memory:") as plane, background(create_app(plane, Options(auth=False))) as url:
        document = httpx.get(f"{url}/openapi.json", trust_env=False).json()
    return {
        f"{method.upper()} {path}": sorted(_fields(operation))
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }


def _fields(operation: dict[str, Any]) -> set[str]:
    names = {parameter["name"] for parameter in operation.get("parameters", [])}
    return names | {f"body.{name}" for name in _properties(operation.get("requestBody"))}


def _properties(schema: Any) -> Iterator[str]:
    """Yield the names of the properties in a schema, at any depth."""
    if isinstance(schema, dict):
        yield from schema.get("properties", ())
    for part in schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list) else ():
        yield from _properties(part)


if __name__ == "__main__":
    os.environ.update(COLUMNS="200", NO_COLOR="1")
    lists = {"commands": commands(), "magics": magics(), "routes": routes()}
    joined = {kind: {name: " ".join(parts) for name, parts in found.items()} for kind, found in lists.items()}
    json.dump({"python": python(), **joined}, sys.stdout, indent=1, sort_keys=True)

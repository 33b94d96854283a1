"""Packages import only from lower levels, never in a cycle, and each heavy library in one place."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import pytest

from lakeshore.base.integrations import registry

ROOT = Path(__file__).parents[2]
LAYERS = {
    -1: "errors stored_names shipping.credentials base.text base.file_names",
    0: "base states settings version shipping.hidden shipping.cluster_sharing",
    1: "analysis ids inventory wire context keys metrics base.same_files base.homes",
    2: "job_files tracking charts shipping.git_trees",
    3: "planes outputs",
    4: "operations",
    5: "shipping queues server conformance",
    6: "functions",
    7: "worker",
    8: "notebook_jobs cells",
    9: "notebook stored_loaders cell_jobs.reuse",
    10: "pools cell_jobs",
    11: "calls executor joblib agent daemon magics",
    12: "kernel",
    13: "cli integrations",
    14: "__init__",
}
"""The packages and modules of each level. A dotted name differs from the rest of its package."""
LEVELS = {package: level for level, packages in LAYERS.items() for package in packages.split()}
# `context` uses the rules of `keys`, `wire` compares the machines of two jobs, and `fetch` serves sweeps.
SAME_LEVEL = {("context", "keys"), ("wire", "base.same_files"), ("queues", "shipping")}
IN_IPYTHON = ("lakeshore/notebook/", "lakeshore/cell_jobs/", "lakeshore/magics/")
IMPORTED_IN = {
    "IPython": (*IN_IPYTHON, "lakeshore/kernel/", "lakeshore/cells/shell.py"),
    "ipywidgets": (*IN_IPYTHON, "widgets/"),
    "traitlets": (*IN_IPYTHON, "lakeshore/cells/shell.py", "widgets/"),
    "httpx": ("lakeshore/planes/http/connection.py", "lakeshore/worker/notifications/notice.py"),
    "cloudpickle": ("lakeshore/functions/",),
    "joblib": (
        "lakeshore/joblib.py",
        "lakeshore/cell_jobs/reuse/earlier_studies.py",
    ),
    "jupyter_client": ("lakeshore/notebook_jobs/", "lakeshore/kernel/shell/"),
    "nbclient": ("lakeshore/notebook_jobs/",),
    "nbconvert": ("lakeshore/notebook_jobs/",),
    "nbformat": ("lakeshore/notebook_jobs/",),
    "papermill": ("lakeshore/notebook_jobs/",),
    "apsw": ("lakeshore/planes/sqlite/",),
    "psycopg": ("lakeshore/planes/postgres/",),
    "psycopg_pool": ("lakeshore/planes/postgres/",),
    "pynvml": ("lakeshore/metrics/nvidia.py",),
    "starlette": ("lakeshore/server/",),
    "uvicorn": ("lakeshore/server/", "lakeshore/cli/"),
    "uv": ("lakeshore/planes/ssh/tools.py",),
    "typer": ("lakeshore/cli/",),
}
NAMES_A_LIBRARY = {
    "cells/arrays.py": "numpy",  # shared memory is described by arrays, also that of tensors
    "cells/parameters.py": "omegaconf pydantic",  # it reads the fields of configurations
    "shipping/configurations.py": "gin",  # a file extension
    "job_files/view.py": "gin duckdb",  # likewise
    "cli/output.py": "rich pandas",  # it draws with rich, and prints a table as a result
    "functions/track.py": "rich",
    "metrics/lines.py": "keras safetensors",  # it parses text, which may come from another program
    "cell_jobs/held/placeholder.py": "torch",  # ``__torch_function__``
    "pools/calls.py": "threadpoolctl",  # it limits the threads of any library with this
    "tracking/accesses.py": "matplotlib",  # its cache directory
    # `table` and `curves` return data frames.
    "magics/command_table.py": "pandas",
    "operations/tables.py": "pandas",
    "queues/sync.py": "pandas",
    "stored_loaders.py": "numpy",  # it rebuilds a stored array
    "wire/values.py": "pydantic",  # the advice for a model
}
"""The only files outside `integrations` whose code names a user's library."""
ORDINARY_WORDS = {"requests", "accelerate", "datasets", "rich", "transformers"}
LIBRARY = sorted((ROOT / "lakeshore").rglob("*.py"))
WIDGETS = sorted((ROOT / "widgets" / "lakeshore_widgets").rglob("*.py"))


def name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def package_of(parts: tuple[str, ...]) -> str:
    """Return the name in `LEVELS` for a module path without its leading ``lakeshore``."""
    if ".".join(parts[:2]) in LEVELS:
        return ".".join(parts[:2])
    return parts[0] if parts else "__init__"


@functools.cache
def imports(path: Path) -> list[tuple[int, str]]:
    return list(_imports(path))


def _imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield ``(line, dotted module)`` of each import in a file: at the top, inline, or by a literal name."""
    package = path.relative_to(ROOT).parent.parts
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = (
                ".".join([*package[: len(package) - node.level + 1], *filter(None, [node.module])])
                if node.level
                else node.module or ""
            )
            for alias in node.names:
                yield node.lineno, f"{base}.{alias.name}"
        elif isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
            called = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            if called in ("import_module", "__import__") and isinstance(node.args[0].value, str):
                yield node.lineno, node.args[0].value


def upward(path: Path) -> Iterator[str]:
    own = path.relative_to(ROOT / "lakeshore").with_suffix("").parts
    here = package_of(own)
    assert here in LEVELS, f"{name(path)}: {here!r} has no level; give it one in {__file__}"
    for line, module in imports(path):
        package, *rest = module.split(".")
        if package == "lakeshore_widgets" and LEVELS[here] < LEVELS["notebook"]:
            yield f"{name(path)}:{line} imports the widgets from below the level of notebook"
        if package != "lakeshore":
            continue
        parts = tuple(rest)
        target = package_of(parts) if package_of(parts) in LEVELS else "__init__"
        if (target == here and len(own) > len(here.split("."))) or (here, target) in SAME_LEVEL:
            continue
        if LEVELS[target] >= LEVELS[here]:
            yield f"{name(path)}:{line} imports {module}: level {LEVELS[target]} from level {LEVELS[here]}"


def import_graph(paths: Iterable[Path]) -> dict[str, set[str]]:
    """Return the modules that each module imports, including inside functions and only for types."""
    modules = {}
    for path in paths:
        parts = path.relative_to(ROOT).with_suffix("").parts
        modules[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    graph: dict[str, set[str]] = {}
    for module, path in modules.items():
        graph[module] = set()
        for _, imported in imports(path):
            while imported and imported not in modules:  # a name in a module
                imported = imported.rpartition(".")[0]
            graph[module] |= {imported} - {module, ""}
    return graph


def reachable(graph: Mapping[str, set[str]], *starts: str) -> set[str]:
    """Return the modules to which imports lead from these."""
    found: set[str] = set()
    left = list(starts)
    while left:
        new = graph[left.pop()] - found
        found |= new
        left += new
    return found


def cycles(graph: Mapping[str, set[str]]) -> list[set[str]]:
    """Return the groups of modules that all reach each other by imports."""

    reach = {module: reachable(graph, module) for module in graph}
    groups = {
        frozenset(other for other in reach[module] if module in reach[other])
        for module in graph
        if module in reach[module]
    }
    return [set(group) for group in sorted(groups, key=sorted)]


@pytest.mark.parametrize(
    ("product", "unread"),
    [
        ("queues functions worker planes wire server conformance", "notebook cells cell_jobs kernel magics"),
        ("notebook operations metrics charts", "cell_jobs kernel magics"),
        ("cell_jobs cells", "kernel magics"),
    ],
    ids=["queue", "submit", "cells as jobs"],
)
def test_a_product_can_be_read_without_those_above_it(product: str, unread: str) -> None:
    graph = import_graph(LIBRARY)

    def modules_of(packages: str) -> set[str]:
        return {module for module in graph if set(module.split(".")[1:2]) & set(packages.split())}

    assert reachable(graph, *modules_of(product)) & modules_of(unread) == set()


def test_no_modules_import_each_other() -> None:
    assert cycles(import_graph(LIBRARY)) == [], (
        "move what these modules share into a module below them, or describe it with a Protocol"
    )


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("from lakeshore.b import x", [{"lakeshore.a", "lakeshore.b"}]),
        ("def f():\n    from lakeshore import b", [{"lakeshore.a", "lakeshore.b"}]),
        ("def f():\n    import lakeshore.b", [{"lakeshore.a", "lakeshore.b"}]),
        ("if TYPE_CHECKING:\n    from lakeshore.b import x", [{"lakeshore.a", "lakeshore.b"}]),
        ("from lakeshore.c import x", []),
    ],
)
def test_the_rule_of_cycles(
    source: str, found: list[set[str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lakeshore").mkdir()
    texts = {"a": source, "b": "from lakeshore.a import y", "c": ""}
    for module, text in texts.items():
        (tmp_path / "lakeshore" / f"{module}.py").write_text(text)
    monkeypatch.setitem(globals(), "ROOT", tmp_path)
    assert cycles(import_graph((tmp_path / "lakeshore").glob("*.py"))) == found


def test_every_import_goes_down() -> None:
    assert not [problem for path in LIBRARY for problem in upward(path)]


def test_heavy_libraries_are_imported_in_one_place() -> None:
    broken = [
        f"{name(path)}:{line} imports {module}; only {', '.join(IMPORTED_IN[package])} may"
        for path in LIBRARY + WIDGETS
        for line, module in imports(path)
        for package in [module.split(".")[0]]
        if package in IMPORTED_IN and not name(path).startswith(IMPORTED_IN[package])
    ]
    assert not broken


def is_allowed_in_init(node: ast.stmt, *, is_top: bool) -> bool:
    """Return whether a statement may be in an ``__init__.py``. `is_top` is for the one of `lakeshore`."""
    match node:
        case ast.Import() | ast.ImportFrom() | ast.Expr(ast.Constant(str())):
            return True
        case ast.Assign(targets=[ast.Name("INTEGRATION")]):
            return True
        case ast.Assign(value=value) | ast.AnnAssign(value=value):  # a table of exports
            is_table = isinstance(value, (ast.List, ast.Tuple, ast.Set, ast.Dict))
            return is_table and not any(isinstance(each, (ast.Call, ast.Lambda)) for each in ast.walk(node))
        case ast.FunctionDef(name):
            entry_points = ("load_ipython_extension", "unload_ipython_extension") if is_top else ()
            return name in ("__getattr__", "__dir__", *entry_points)
        case ast.If():
            return all(is_allowed_in_init(each, is_top=is_top) for each in (*node.body, *node.orelse))
        case ast.Expr(ast.Call(ast.Attribute(attr="register_parallel_backend" | "keep"))):
            return is_top
    return False


def test_init_files_contain_no_implementation() -> None:
    misplaced = [
        f"move line {node.lineno} of {name(path)} into a named module"
        for path in LIBRARY + WIDGETS
        if path.name == "__init__.py"
        for node in ast.parse(path.read_text("utf-8")).body
        if not is_allowed_in_init(node, is_top=name(path) == "lakeshore/__init__.py")
    ]
    assert not misplaced


@pytest.mark.parametrize(
    ("source", "is_allowed"),
    [
        ("__all__ = ['a']", True),
        ("if TYPE_CHECKING:\n    from a import b", True),
        ("def __getattr__(name): ...", True),
        ("class A: ...", False),
        ("def f(): ...", False),
        ("if True:\n    def f(): ...", False),
        ("LIMIT = 3", False),
        ("TABLE = {'a': make()}", False),
        ("joblib.register_parallel_backend('a', b)", False),
        ("def load_ipython_extension(shell): ...", False),
    ],
)
def test_the_rule_of_init_files(source: str, is_allowed: bool) -> None:
    assert is_allowed_in_init(ast.parse(source).body[0], is_top=False) is is_allowed


def test_mypy_checks_the_function_that_each_hook_calls() -> None:
    targets = ROOT / "tests/typing/hook_targets.py"
    imported = {module for _, module in imports(targets)}
    source = "".join(file.read_text("utf-8") for file in ROOT.glob("lakeshore/base/*hooks.py"))
    hooks = re.findall(r'^(\w+).* = _lazy\("(.+)", "(.+)"\)', source, re.MULTILINE)
    modules = {f"lakeshore.base.{file.stem}" for file in ROOT.glob("lakeshore/base/*hooks.py")}
    assert len(hooks) == len(imported - modules - {"typing.TYPE_CHECKING"})
    for hook, module, function in hooks:
        assert f"lakeshore.{module}.{function}" in imported
        assert f"hooks.{hook} = {function}\n" in targets.read_text("utf-8")


def libraries_named_in(path: Path) -> set[str]:
    """Return the libraries in a file's imports, identifiers and strings, other than docstrings."""
    source = path.read_text("utf-8")
    if not any(library in source for library in registry.packages()):
        return set()
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    words = set()
    for node in nodes:
        for _, text in ast.iter_fields(node):
            if isinstance(text, str) and id(node) not in docstrings:
                words |= set(re.findall(r"[A-Za-z0-9]+", text)) - ORDINARY_WORDS
                if isinstance(node, (ast.Constant, ast.alias, ast.ImportFrom)):
                    words.add(text.partition(".")[0])
    ours = {"click", "httpx", "httpcore", "joblib", "typer"}  # lakeshore uses them
    return words.intersection(registry.packages()) - ours


@pytest.mark.slow
def test_only_integrations_name_the_libraries_of_users() -> None:
    outside = [path for path in LIBRARY + WIDGETS if "/integrations/" not in name(path)]
    outside.remove(ROOT / "lakeshore/stored_names.py")  # it names the modules of integrations
    named = {name(path).removeprefix("lakeshore/"): libraries_named_in(path) for path in outside}
    expected = {file: set(libraries.split()) for file, libraries in NAMES_A_LIBRARY.items()}
    assert {file: libraries for file, libraries in named.items() if libraries} == expected


def test_there_is_one_import_hook() -> None:
    """The finders in `shipping` and `calls` load the user's code, and that of `own_code` ours."""
    finders = [name(path) for path in LIBRARY if "def find_spec(" in path.read_text("utf-8")]
    assert [file for file in finders if "/shipping/" not in file and "/calls/" not in file] == [
        "lakeshore/base/integrations/imports.py",
        "lakeshore/base/own_code.py",
        "lakeshore/job_files/patches.py",  # it also runs in programs that lack lakeshore
    ]


def test_locks_come_from_one_module() -> None:
    made = re.compile(r"threading\.R?Lock\(|from threading import .*Lock")
    assert [name(path) for path in LIBRARY if made.search(path.read_text("utf-8"))] == [
        "lakeshore/base/locks.py",
        "lakeshore/job_files/patches.py",  # as above
    ]


def test_the_widgets_know_nothing_of_lakeshore() -> None:
    assert not [
        f"{path}:{line}"
        for path in WIDGETS
        for line, module in imports(path)
        if module.split(".")[0] == "lakeshore"
    ]


@pytest.mark.parametrize(
    ("file", "text", "found"),
    [
        ("lakeshore/queues/a.py", "from lakeshore.worker.loop import run_worker", 1),
        ("lakeshore/queues/a.py", "def f():\n    from lakeshore.notebook import stream", 1),
        ("lakeshore/queues/a.py", "from ..functions import thunk", 1),
        ("lakeshore/queues/a.py", "import_module('lakeshore.notebook.panels.live_panel')", 1),
        ("lakeshore/queues/a.py", "from lakeshore import SyncQueue", 1),
        ("lakeshore/queues/a.py", "from lakeshore import errors, wire\nfrom .stream import Stream", 0),
        ("lakeshore/planes/a.py", "from lakeshore.shipping.hidden import is_hidden", 0),
        ("lakeshore/planes/a.py", "from lakeshore.shipping import shipment", 1),
        ("lakeshore/shipping/hidden.py", "from lakeshore.shipping.manifest import Manifest", 1),
        ("lakeshore/context.py", "from lakeshore.wire import pack", 1),
        ("lakeshore/errors.py", "from lakeshore.states import State", 1),
        ("lakeshore/functions/a.py", "from lakeshore.planes.contract import Plane", 0),
    ],
)
def test_the_rule_itself(
    file: str, text: str, found: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / file
    path.parent.mkdir(parents=True)
    path.write_text(text)
    monkeypatch.setitem(globals(), "ROOT", tmp_path)
    assert len(list(upward(path))) == found

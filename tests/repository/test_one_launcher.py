"""Only `lakeshore.worker.launch` builds the command line of a worker process."""

import ast
from pathlib import Path

import lakeshore

PACKAGE = Path(lakeshore.__file__).parent


def names_the_daemon(source):
    """Return whether code has the daemon's module as a string of its own, other than a logger's name."""
    nodes = list(ast.walk(ast.parse(source)))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    loggers = [call.args[0] for call in calls if call.args and ast.unparse(call.func) == "logging.getLogger"]
    return any(
        isinstance(node, ast.Constant) and node.value == "lakeshore.daemon" and node not in loggers
        for node in nodes
    )


def test_only_the_launcher_names_the_daemon():
    sources = {path: path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py")}
    found = [path for path, text in sources.items() if "lakeshore.daemon" in text and names_the_daemon(text)]
    assert found == [PACKAGE / "worker" / "launch.py"]

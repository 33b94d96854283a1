"""A project whose editable package finds its data from ``__file__``, wherever its jobs run."""

from support.editable import Editable, write

FILES = {
    "src/lab/__init__.py": "import pathlib\nROOT = pathlib.Path(__file__).resolve().parents[2]",
    "src/lab/data.py": """\
from __future__ import annotations
import importlib.resources, inspect
from pathlib import Path
ROOT = Path(__file__).resolve().parents[2]
def read():
    assert "def read" in inspect.getsource(read)
    return (ROOT / "data" / "train.txt").read_text() + (importlib.resources.files("lab") / "end").read_text()
""",
    "src/lab/end": ".",
    "src/lab/count.py": """\
import pathlib
print((pathlib.Path(__file__).parents[2] / "tables" / "n.txt").read_text(), end="")
""",
    "data/train.txt": "cat dog",
    "tables/n.txt": "7",
    "pyproject.toml": "",
    "notebooks/notes.txt": "",
    ".gitignore": "data\ntables",
}
CELL = """
import concurrent.futures, multiprocessing, subprocess, sys
from lab.data import read
def everywhere():
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        spawned = pool.submit(read).result()
    return read(), spawned, subprocess.check_output([sys.executable, "-m", "lab.count"], cwd="/", text=True)
"""
RESULT = ("cat dog.", "cat dog.", "7")


def create(root):
    """Return the environment of a new project in ``root / "repo"``."""
    editable = Editable(root)
    for name, text in FILES.items():
        write(root / "repo" / name, text)
    return editable


def check(kernel, folder, flags=""):
    """Run a job of each kind from a directory."""
    kernel.ok(f"import os; os.chdir({str(folder)!r})", CELL)
    seen = kernel.run("%%lakeshore submit gpu -q --retries 0\njob = everywhere()")
    assert seen.status == "ok" and "install" not in seen.text, seen.text
    assert kernel.literal("%lakeshore result job --timeout 200") == RESULT
    for _ in range(2):  # the second cell finds the package imported
        assert kernel.literal(f"%%lakeshore run gpu {flags}\neverywhere()") == RESULT


def check_rerun(kernel, folder, flags=""):
    """Repeat a job of each kind after a later job has sent other versions of its files."""
    call = "%%lakeshore submit gpu -q --wait\n{} = (lambda: (read(), random.random()))()"
    cells = [
        f"%%lakeshore run gpu {flags} {more}\nx = 1\nprint(read(), random.random(), x)"
        for more in ("", "--grid x=[2]")
    ]
    kernel.ok(
        "import random", call.format("old"), cells[0], "cell = _lakeshore", cells[1], "(point,) = _lakeshore"
    )
    kernel.ok("%lakeshore wait point")
    (folder / "data/train.txt").write_text("edited")
    write(
        folder / "src/lab/data.py",
        FILES["src/lab/data.py"].replace('"end").read_text()', '"end").read_text() * 2'),
    )
    kernel.ok("import importlib, lab.data\nread = importlib.reload(lab.data).read", call.format("new"))
    assert kernel.literal("%lakeshore result new")[0] == "edited.."
    for name in ("old", "cell", "point"):
        kernel.ok(f"again = %lakeshore rerun {name} --wait --text")
        command = "%lakeshore result" if name == "old" else "%lakeshore logs"
        first, second = (kernel.literal(f"shown = {command} {each}\nstr(shown)") for each in (name, "again"))
        line = next(each for each in first.splitlines() if "cat dog." in each)
        assert line in second, (first, second)

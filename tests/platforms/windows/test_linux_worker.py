"""A notebook on Windows whose jobs run on this system, behind a control plane."""

import contextlib
import sys

import pytest
from support.far_plane import FAR, FarPlane
from support.windows_python import IS_NATIVE, WindowsKernel, needs_windows

pytestmark = [needs_windows, pytest.mark.skipif(IS_NATIVE, reason="the worker needs Linux")]

START = r"""
import collections, dataclasses, functools, ntpath, os, pathlib
import os.path as osp
from ntpath import basename as windows_name
from os import listdir, path
from os.path import basename, exists, isdir, join, normpath
from pathlib import Path, PurePosixPath, PureWindowsPath
from lakeshore import SyncQueue, thunk
from lakeshore.wire import Pickled

q = SyncQueue("q")
DATA = Path("data")
MANY = [DATA / f"{n}.txt" for n in range(3000)]
PURE = PureWindowsPath(r"C:\a\b")

@dataclasses.dataclass
class Config:
    file: Path = DATA / "x.txt"

class Folder(Path):
    pass

class OldFolder(type(Path())):
    pass

def with_defaults(file=DATA / "x.txt", combine=osp.join, *, look=os.listdir):
    return [file.read_text(), combine("a", "b"), look("data")]

def with_ntpath(name):
    return ntpath.split(name)[1]

def closing_over(file, combine):
    return lambda: combine(file, "x.txt")

closure = closing_over(DATA, join)
partial = functools.partial(join, "data")
config = Config()
folders = [Folder("data", "x.txt"), OldFolder("data", "x.txt")]

def call(function, *arguments):
    result = q.result(q.submit(thunk(function, *arguments)), timeout=120)
    return result.load() if isinstance(result, Pickled) else result
"""
ON_LINUX = {
    "osp.exists(osp.join('data', 'x.txt'))": True,
    "[join('a', 'b'), path.join('a', 'b'), os.path.join('a', 'b'), normpath('a//b')]": ["a/b"] * 4,
    "[exists('data/x.txt'), isdir('data'), listdir('data')]": [True, True, ["x.txt"]],
    "(DATA / 'x.txt').read_text()": "3 4 5",
    "[str(MANY[-1]), type(MANY[0]).__name__]": ["data/2999.txt", "PosixPath"],
    "[config.file.read_text(), Config().file.read_text()]": ["3 4 5"] * 2,
    "[(type(each).__name__, each.read_text()) for each in folders]": [
        ("Folder", "3 4 5"), ("OldFolder", "3 4 5")
    ],
    "with_defaults()": ["3 4 5", "a/b", ["x.txt"]],
    "[closure(), partial('x.txt')]": ["data/x.txt"] * 2,
    "[str(PURE), ntpath.join('a', 'b'), osp.join('a', 'b')]": [r"C:\a\b", r"a\b", "a/b"],
    "[windows_name(str(PURE)), with_ntpath(str(PURE)), basename(str(PURE))]": ["b", "b", r"C:\a\b"],
}  # fmt: skip
FILES = {
    "pkg/__init__.py": "from .util import triple\n",
    "pkg/util.py": "from os.path import join\nfrom pathlib import Path\nDATA = Path('data')\n"
    "HERE = Path(__file__).parent\ndef triple(x):\r\n    return 3 * x\r\n"
    "def read():\n    return open(join(DATA, 'x.txt')).read()\n",
    "pkg/inner/__init__.py": "",
    "pkg/inner/deep.py": "from ..util import triple\ndef nine():\n    return triple(3), 'é数'\n",
    "space/part/leaf.py": "VALUE = 5\n",
}


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    """The directory of the worker."""
    folder = tmp_path_factory.mktemp("linux")
    for name in ("data", "out"):
        (folder / name).mkdir()
    (folder / "data" / "x.txt").write_text("3 4 5")
    return folder


@pytest.fixture(scope="module")
def kernel(tmp_path_factory, far):
    folder = tmp_path_factory.mktemp("windows") / "project"
    for name, text in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, "utf-8")
    with WindowsKernel(folder) as kernel, contextlib.ExitStack() as stack:
        if kernel.literal("import sys; sys.version_info[:2]") != sys.version_info[:2]:
            pytest.skip("the worker needs the same version of Python as WINDOWS_PYTHON")
        with contextlib.chdir(far):
            plane = FarPlane(far.with_name("linux-home"))
        stack.callback(plane.close)
        kernel.ok(f"%env LAKESHORE_URL={plane.url}\n%load_ext lakeshore", START)
        yield kernel


@pytest.mark.parametrize("expression", ON_LINUX)
def test_a_function_follows_the_rules_of_its_worker(kernel, expression):
    assert kernel.literal(f"call(lambda: {expression})") == ON_LINUX[expression]


@pytest.mark.parametrize("header", [FAR, "%%lakeshore submit q --wait\n"])
def test_a_cell_follows_the_rules_of_its_worker(kernel, header):
    kernel.ok(f"{header}found = [{', '.join(ON_LINUX)}]\nfound")
    assert kernel.literal("found" if header == FAR else "q.result(_lakeshore)") == list(ON_LINUX.values())
    assert (
        kernel.literal("[osp is ntpath is os.path, join is os.path.join, MANY[0] == DATA / '0.txt']")
        == [True] * 3
    )


def test_paths_in_arguments_name_the_same_files(kernel, far):
    kernel.ok("call(lambda out: open(out / 'model.txt', 'w').close(), Path('out'))")
    assert (far / "out" / "model.txt").exists()
    assert kernel.literal("[call(os.listdir, DATA), call(osp.join, 'a', 'b')]") == [["x.txt"], "a/b"]
    assert kernel.literal(
        "call(lambda a: [str(x) for x in a['k']], {'k': (DATA / 'a', Path('/b/c'), PURE)})"
    ) == [*("data/a", "/b/c", r"C:\a\b")]
    assert (
        kernel.literal("call(lambda c, f: c.file.read_text() + f.name, config, folders[0])") == "3 4 5x.txt"
    )


@pytest.mark.parametrize(
    "cell",
    [
        "call(lambda out: os.makedirs(out / 'a'), Path.cwd())",
        "call(lambda outs: os.makedirs(outs[0]), [Path('//server/share/a')])",
        "call(lambda: os.makedirs(HERE / 'a'))",
        "call(lambda out: os.makedirs(out), Folder.cwd())",
        f"{FAR}os.makedirs(HERE / 'a')",
    ],
)
def test_a_path_with_a_drive_is_refused(kernel, far, cell):
    kernel.ok("HERE = Path.cwd()")
    seen = kernel.run(cell)
    assert seen.error is not None
    assert "Windows drive" in seen.text
    assert sorted(path.name for path in far.iterdir()) == ["data", "out"]


@pytest.mark.parametrize(
    "expression",
    [
        "Path('out/a')",
        "{'k': [Path('/b/c')]}",
        "Config(Path('a/b'))",
        "Folder('a/b')",
        "OldFolder('a/b')",
        "listdir",
    ],
)
def test_paths_come_back_as_paths(kernel, expression):
    assert kernel.literal(f"call(lambda: {expression}) == {expression}") is True


def test_a_name_that_windows_would_misread_comes_back_as_a_pure_path(kernel):
    names = r"['out/a\\b', 'out/a:b', 'c:d']"
    assert (
        kernel.literal(f"call(lambda: list(map(Path, {names}))) == list(map(PurePosixPath, {names}))") is True
    )


def test_the_variables_of_a_cell_come_back(kernel):
    cell = "from os import scandir\nmade = [Path('out', str(n)) for n in range(3000)]\nconfig.file = made[1]"
    kernel.ok(f"{FAR}{cell}\nMANY.append(made[2])")
    checks = "[made[7] == Path('out/7'), config.file == made[1], MANY[-1] == made[2], scandir is os.scandir]"
    assert kernel.literal(checks) == [True] * 4
    assert kernel.literal(f"{FAR}names = [str(made[-1]), str(config.file)]", "names") == ["out/2999", "out/1"]
    kernel.ok("MANY.pop()\nconfig = Config()")


def test_jobs_use_the_users_packages(kernel):
    kernel.ok("import pkg.inner.deep, space.part.leaf\nfrom pkg.util import read, triple")
    values = "[triple(2), pkg.inner.deep.nine(), space.part.leaf.VALUE, read()]"
    expected = [6, (9, "é数"), 5, "3 4 5"]
    assert kernel.literal(f"{FAR}y = {values}", "y") == expected
    assert kernel.literal(f"call(lambda: {values})") == expected
    assert "Windows drive" in kernel.run("call(lambda: os.path.exists(pkg.util.HERE))").text


def test_large_values_go_both_ways(kernel):
    assert kernel.literal("import numpy as np\nint(call(lambda a: a * 2, np.ones(2**19)).sum())") == 2**20

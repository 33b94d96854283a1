"""Run the code blocks of the README and the guide in a real kernel, with one kernel per page.

``python`` and ``ipython`` blocks run as cells, in order. A line ``expression  # → value`` must produce that
value. The commands and flags in ``bash`` blocks must exist. The blocks below ``<!-- kernel: lakeshore -->``
run in a durable kernel instead.

The pages about ``submit`` also run their ``lakeshore`` commands, and replay their sessions of the debugger.

The generated tables must have every magic, command, flag and environment variable. The names of the
Python API are checked by test_public_names.py.
"""

import argparse
import ast
import contextlib
import functools
import io
import os
import re
import shlex
import subprocess
import sys
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path

import pytest
import typer
from support.guide import guide_page
from support.kernel import Kernel
from support.notebook import notebooks
from support.processes import stop_workers

from lakeshore import daemon
from lakeshore.cli import app as cli
from lakeshore.magics import commands as magics

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
_FENCE = re.compile(r"^```\{?(\w+)[^\n]*\n(.*?)^```\s*$", re.MULTILINE | re.DOTALL)
_MAGIC = re.compile(r"(\w+ = )?[%!]")
_ARROW = re.compile(r"\s# → (?P<value>.+)$")
_DURABLE = "<!-- kernel: lakeshore -->"
TASKS = [
    ROOT / f"docs/guide/{name}.md"
    for name in ("install", "submit", "watch", "debug", "stop", "sweep", "reproduce", "come-back", "clean-up")
]
"""The pages about `submit` that need no other machine."""


def fenced(text, *languages):
    return [body for language, body in _FENCE.findall(text) if language in languages]


def blocks(page, *languages):
    return fenced(page.read_text("utf-8"), *languages)


def cells(page, durable=False):
    """Return the cells of a page that are meant for a plain kernel, or for a durable one."""
    above, _, below = page.read_text("utf-8").partition(_DURABLE)
    return fenced(below if durable else above, "python", "ipython")


def checked(cell):
    """Turn each ``expression  # → value`` statement of a cell into an assertion; magics stay as they are."""
    lines = cell.splitlines()
    python = "\n".join("pass" if _MAGIC.match(line) else line for line in lines)
    if cell.startswith("%%"):
        return cell
    for node in reversed(ast.parse(python).body):
        match = _ARROW.search(lines[(node.end_lineno or 0) - 1])
        if match and isinstance(node, ast.Expr):
            code, promise = ast.unparse(node.value), match["value"]
            lines[node.lineno - 1 : node.end_lineno] = [
                f"__got = repr({code})",
                f"assert __got == {promise!r}, 'the page promises ' + {promise!r} + ', got ' + __got",
            ]
    return "\n".join(lines)


@pytest.fixture
def kernel(tmp_path, home):
    try:
        with Kernel(tmp_path, extra_arguments=["--HistoryManager.enabled=False"]) as started:
            yield started
    finally:
        stop_workers(home)  # a page may have started a worker that outlives the kernel


def with_cells():
    """Return the pages to run. Those that need other machines or accounts have their own tests."""
    elsewhere = ("lab-machine.md", "other-machine.md", "sharing.md", "slurm.md")
    pages = [page for page in PAGES if page.is_file() and page.name not in elsewhere and page not in TASKS]
    return [page for page in pages if cells(page)]


@pytest.mark.slow
@pytest.mark.parametrize("page", with_cells(), ids=lambda page: page.relative_to(ROOT).as_posix())
def test_the_python_blocks_of_the_guide_run(page, kernel):
    if "import torch" in "".join(cells(page)) and find_spec("torch") is None:
        pytest.skip("PyTorch is not installed")
    for number, cell in enumerate(cells(page), 1):
        seen = kernel.run(checked(cell))
        assert seen.status == "ok", f"{page.name}, block {number}:\n{cell}\n{seen.error}: {seen.text}"


def replay_debugger(kernel, session):
    """Wait for the last job as a reader would, type the commands of a session, and expect its answers."""
    kernel.ok("%lakeshore stream _lakeshore --wait")
    cell, *exchanges = session.split("ipdb> ")
    request = kernel.send(cell, allow_stdin=True)
    for exchange in exchanges:
        kernel.answer(exchange.splitlines()[0])
    printed = kernel.wait(request).text.splitlines()
    answers = [line for exchange in exchanges for line in exchange.splitlines()[1:]]
    assert answers and set(answers) <= set(printed), printed


def run_commands(block, folder, home):
    """Run the `lakeshore` commands of a block, as the user of a terminal whose home is `folder`."""
    env = {**os.environ, "LAKESHORE_HOME": str(home), "JUPYTER_DATA_DIR": str(folder / "jupyter")}
    for line in block.splitlines():
        if line.startswith("lakeshore "):
            command = [sys.executable, "-m", "lakeshore.cli", *shlex.split(line)[1:]]
            done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=120)
            assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=[pytest.mark.quick] if page.stem == "install" else []) for page in TASKS],
    ids=lambda page: page.name,
)
def test_the_tasks_of_the_guide_work(page, kernel, tmp_path, home):
    for language, block in _FENCE.findall(page.read_text("utf-8")):
        if language == "bash":
            run_commands(block, tmp_path, home)
        elif language == "text":
            replay_debugger(kernel, block)
        else:
            kernel.ok(checked(block))


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.is_file() and cells(page, durable=True)],
    ids=lambda page: page.relative_to(ROOT).as_posix(),
)
def test_the_blocks_for_the_durable_kernel_run(page, tmp_path, home, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))
    (tmp_path / "project").mkdir()
    with notebooks(tmp_path / "project", home) as open_notebook:
        open_notebook().ok(*map(checked, cells(page, durable=True)))


def commands():
    return [
        (page.relative_to(ROOT).as_posix(), line)
        for page in PAGES
        if page.is_file()
        for block in blocks(page, "bash")
        for line in block.replace("\\\n", " ").splitlines()
        if line.strip() and not line.startswith("#")
    ]


@functools.cache
def usage(*verbs):
    with contextlib.redirect_stdout(io.StringIO()) as text:
        assert cli.run([*verbs, "--help"]) == 0
    return text.getvalue()


@pytest.mark.parametrize(("page", "line"), commands())
def test_the_commands_and_flags_of_the_guide_exist(page, line):
    words = shlex.split(line, comments=True)
    while words and "=" in words[0]:
        words.pop(0)
    if words[:2] == ["python3", "tasks.py"]:
        assert f"tasks.py {words[2]} " in (ROOT / "tasks.py").read_text("utf-8").split('"""')[1]
        return
    if words[0] == "lakeshore":
        verbs = list(takewhile(re.compile(r"[a-z]+").fullmatch, words[1:]))
        text = usage(*verbs)
        if verbs[:1] == ["worker"]:
            text += daemon.parser().format_help()
    elif words[:3] == ["python", "-m", "lakeshore.daemon"]:
        text = daemon.parser().format_help()
    else:
        return
    for flag in [word.partition("=")[0] for word in words if word.startswith("--")]:
        assert re.search(rf"(?<![\w-]){re.escape(flag)}(?![\w-])", text), f"{page}: no flag {flag}: {line}"


def test_an_arrow_becomes_an_assertion():
    assert "assert" in checked("1 + 1  # → 2")
    assert checked("x = 1  # a plain comment") == "x = 1  # a plain comment"


def test_the_readme_opens_with_the_installation_and_its_two_commands():
    opening = (ROOT / "README.md").read_text("utf-8").partition("\n## ")[0]
    assert "".join(fenced(opening, "bash")).splitlines() == [
        "pip install git+REPOSITORY",
        "python3 tasks.py demo",
        "python3 tasks.py test",
    ]


def anchors(page):
    """Return the anchors that GitHub generates for the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", _FENCE.sub("", page.read_text("utf-8")), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.slow
def test_the_links_of_the_guide_lead_to_files_and_headings():
    broken = []
    others = ["ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md", "benchmarks/README.md", "tests/README.md"]
    for page in filter(Path.is_file, [*PAGES, *(ROOT / name for name in others)]):
        for name, anchor in re.findall(r"\]\(([^)#:\s]*)(?:#([^)]*))?\)", page.read_text("utf-8")):
            target = page.parent / name if name else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.name}: {name}#{anchor}")
        broken += re.findall(r"\\\[[^]\n]+\]\(\S+\)", page.read_text("utf-8"))  # these are shown as text
    assert not broken


def test_the_front_page_links_to_every_page():
    linked = set(re.findall(r"\]\(([\w/-]+\.md)\)", guide_page("index.md")))
    pages = {page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")}
    assert pages - linked == {"index.md"}


def documented_flags(page, command):
    """Return the flags in the table of a command."""
    section = guide_page(page).split(f"\n### `{command}`\n")[1].split("\n#")[0]
    arguments = " ".join(re.findall(r"^\| `([^`]+)` \|", section, re.MULTILINE))
    flags = set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", arguments))
    if "also takes the common options" in section:
        flags |= documented_flags(page, "lakeshore COMMAND")
    return flags | {"-h", "--help"}


def offered_flags(parser):
    """Return the flags of a parser, except the hidden ones that only answer with advice."""
    return {
        flag for flag, action in parser._option_string_actions.items() if action.help != argparse.SUPPRESS
    }


def test_every_magic_is_documented_with_its_flags():
    for name in magics.COMMANDS:
        for parser in magics._with_actions(magics.parser(name)):
            assert documented_flags("magics.md", parser.prog) == offered_flags(parser), parser.prog


def test_every_shell_command_is_documented_with_its_flags():
    pending = [("lakeshore", typer.main.get_command(cli.app))]
    while pending:
        title, command = pending.pop()
        flags = {flag for each in command.params if not each.hidden for flag in each.opts if flag[0] == "-"}
        assert flags <= documented_flags("cli.md", title), title
        pending += [(f"{title} {name}", inner) for name, inner in getattr(command, "commands", {}).items()]
    worker = daemon.parser()
    assert documented_flags("cli.md", worker.prog) == offered_flags(worker)


def test_every_environment_variable_is_documented():
    variable = re.compile(r"\bLAKESHORE_[A-Z][A-Z_]*")
    sources = [path.read_text("utf-8") for path in (ROOT / "lakeshore").rglob("*.py")]
    used = {name for source in sources for name in variable.findall(source)}
    assert set(variable.findall(guide_page("settings.md"))) == used


@pytest.mark.slow
def test_outdated_generated_text_fails_the_check_until_it_is_updated(tmp_path):
    page = tmp_path / "settings.md"
    page.write_text(guide_page("settings.md").replace("| `LAKESHORE_HOME`", "| `OLD`"), "utf-8")
    generate = [sys.executable, ROOT / "docs/generate.py", page]
    checked = subprocess.run([*generate, "--check"], capture_output=True, text=True)
    assert checked.returncode == 1 and "settings.md" in checked.stderr
    subprocess.run(generate, check=True)
    assert page.read_text("utf-8") == guide_page("settings.md")

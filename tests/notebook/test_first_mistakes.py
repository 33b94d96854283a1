"""What a new user tries first: the debugger after an error, text above the magic, and dollar signs."""

from __future__ import annotations

import re
from html.parser import HTMLParser

import pytest
from support.debugger import debug
from support.projects import project


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("mistakes")) as start:
        yield start(SERVICE_TOKEN="s3cr3t-of-the-service")


def test_debug_shows_the_frames_of_the_job(kernel):
    kernel.ok("%colors nocolor", "import numpy as np\nsettings = {'lr': 0.5}")
    cell = """%%lakeshore run
import os, threading
def divide(a, given):
    b = a * 1111
    return b / 0
def train(given):
    batch = {'x': np.zeros((4000, 4000), 'f4'), 'y': np.arange(3)}
    lock = threading.Lock()
    header = 'Bearer ' + os.environ['SERVICE_TOKEN']
    for epoch in range(5):
        if epoch == 3:
            divide(7, given)
done = 'so far'
train(settings)"""
    assert kernel.run(cell).error == "ZeroDivisionError"
    kernel.ok("old = settings\nsettings = None")
    expected = {
        "p b": "7777",
        "args": "a = 7\ngiven = {'lr': 0.5}",
        "p given is old": "True",
        "list": "return b / 0",
        "longlist": "b = a * 1111",
        "up": "divide(7, given)",
        "p epoch, batch['y'], batch['x'].shape": "(3, array([0, 1, 2]), (4000, 4000))",
        "p batch['x']": "float32; not available because it is too large",
        "p batch['x'].sum()": "too large",
        "p lock": "cannot be pickled",
        "p header": "may contain a credential",
        "u": "train(settings)",
        "p done": "'so far'",
        "where": "divide(7, given)",
    }
    opening, *answers, _ = debug(kernel, *expected)
    assert "return b / 0" in opening
    for (command, wanted), answer in zip(expected.items(), answers, strict=True):
        assert wanted in answer, command
    assert "magics.py" not in answers[-1]
    assert debug(kernel, "p b")[1] == "7777"
    assert "return b / 0" in re.sub(r"\x1b\[[\d;]*m", "", kernel.run("%tb").text)  # IPython 7 adds colors


def test_pdb_opens_in_the_job(kernel):
    kernel.ok("%pdb on")
    try:
        cell = "import json\ndef parse(text):\n    size = len(text)\n    json.loads(text)\nparse('{oops')"
        answers = debug(kernel, "p idx, s", "up 3", "p size", cell=f"%%lakeshore run gpu\n{cell}")
    finally:
        kernel.ok("%pdb off")
    assert "(0, <str, 5 characters; not available because it belongs to a library>)" in answers[1]
    assert answers[3] == "5"


def test_a_runaway_recursion_can_be_debugged(kernel):
    cell = "%%lakeshore run\ndef deeper(n):\n    rows = list(range(2000))\n    deeper(n + 1)\ndeeper(0)"
    assert kernel.run(cell).error == "RecursionError"
    assert debug(kernel, "p n > 500")[1] == "True"


@pytest.mark.parametrize(
    "cell",
    [
        "%%lakeshore run --retries 0\nimport os\nos._exit(3)",
        "%%lakeshore run --no-such-flag\nx = 1",
        "%lakeshore show nothing",
    ],
)
def test_debug_never_opens_inside_lakeshore(kernel, cell):
    kernel.run(cell)
    (text,) = debug(kernel, "where")
    assert "no frames to debug" in text


def test_an_error_in_the_kernel_is_debugged_as_usual(kernel):
    kernel.run("def here(a):\n    a / 0\nhere(41)")
    opening, answer, _ = debug(kernel, "p a")
    assert "lakeshore:" not in opening
    assert answer == "41"


def test_comments_may_precede_the_magic(kernel):
    kernel.ok("import os")
    assert kernel.ok(
        "\n# Train.\n\n  # %%lakeshore submit\n%%lakeshore run\n%%time\npid = os.getpid()", "pid"
    )
    assert kernel.ok("pid == os.getpid()") == "False"
    assert "-> 4" in kernel.run("# Train.\n%%lakeshore run\nx = 1\nx / 0").text
    assert kernel.ok("text = '''\n%%lakeshore run\n'''\ntext") == r"'\n%%lakeshore run\n'"


@pytest.mark.parametrize(
    ("cell", "fix"),
    [("%lakeshore auto gpu", "Python (lakeshore)"), ("%%lakeshore local\nx = 1", "Delete this")],
)
def test_a_removed_command_names_its_successor(kernel, cell, fix):
    seen = kernel.run(cell)
    assert seen.error == "UsageError" and fix in seen.text


def test_code_above_the_magic_is_refused_before_it_runs(kernel):
    seen = kernel.run("open('ran', 'w').close()\n%%lakeshore run\nx = 1")
    assert seen.error == "UsageError"
    assert "must come first" in seen.text
    assert not (kernel.folder / "ran").exists()


@pytest.mark.parametrize(
    ("cell", "advice"),
    [
        ("%% lakeshore\trun\nprint('it', 'ran')", "it ran"),
        ("%%lakeshore run\nbreakpoint()\nx = 1", "then run %debug"),
        ("%%lakeshore run --gpu\nx = 1", "%lakeshore connect"),
        ("%%lakeshore run --wait\nx = 1", "waits for its job"),
        ("%%lakeshore submit --background\nx = 1", "always runs in the background"),
    ],
)
def test_other_first_attempts_work_or_get_advice(kernel, cell, advice):
    assert advice in kernel.run(cell).text


class Typeset(HTMLParser):
    """Collects the text that a notebook passes to MathJax."""

    def __init__(self):
        super().__init__()
        self.is_ignored = []
        self.text = ""

    def handle_starttag(self, tag, attrs):
        if tag not in ("br", "img", "hr", "input", "col"):
            classes = dict(attrs).get("class") or ""
            self.is_ignored.append(tag in ("pre", "code", "style") or "jax_ignore" in classes)

    def handle_endtag(self, tag):
        del self.is_ignored[-1:]

    def handle_data(self, data):
        if not any(self.is_ignored):
            self.text += data


def test_dollar_signs_are_not_typeset(kernel):
    pages = []
    for cell in (
        "%%lakeshore run --name '$1 or $2'\nraise ValueError('expected $5, got $10')",
        "%lakeshore ls",
        "%lakeshore show _lakeshore",
        "%lakeshore ls --name '$3 or $4'",
        "%lakeshore stream _lakeshore",
        "%lakeshore",
    ):
        pages += [each["content"].get("data", {}).get("text/html", "") for each in kernel.run(cell).messages]
    assert "expected $5, got $10" in "".join(pages)
    for page in pages:
        reader = Typeset()
        reader.feed(page)
        assert "$" not in reader.text, page

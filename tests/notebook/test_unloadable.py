"""Results that the notebook's kernel cannot load stay usable in later jobs."""

import pytest
from support.cells import COUNT, RUN
from support.projects import project

LAB = """
import sys
if "ipykernel_launcher" in sys.orig_argv:
    raise ImportError("no driver on this machine")
settings = {"factor": 2}
def scale(x):
    return settings["factor"] * x
class Box:
    def __init__(self, item):
        self.item = item
"""
RELEASE = "%lakeshore release"


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    root = tmp_path_factory.mktemp("unloadable")
    with project(root) as start:
        (root / "project" / "lab.py").write_text(LAB)
        yield start


@pytest.fixture(scope="module")
def started(start):
    return start()


@pytest.fixture
def k(started):
    started.ok("%reset -f")
    return started


CASES = {
    "a module": (["lab.settings['other'] = 3"], "lab.scale(lab.settings['other'])", "6"),
    "a function": (["from lab import scale"], "scale(4)", "8"),
    "aliases": (["a = lab.Box([1])\nb = [a]", "a.item.append(2)"], "b[0] is a, b[0].item", "(True, [1, 2])"),
    "an input": (["rows = [1]", "box = lab.Box(rows)", "rows.append(2)"], "box.item", "[1, 2]"),
    "a changed input": (
        ["boxes = []", "boxes.append(lab.Box(1))", "first = boxes[0]", "first.item += 1"],
        "[box.item for box in boxes]",
        "[2]",
    ),
    "a subclass": (
        ["rate = 3", "class Own(lab.Box):\n    def get(self): return self.item * rate", "own = Own(2)"],
        "own.get(), isinstance(own, Own)",
        "(6, True)",
    ),
    "a part of a large result": (
        [
            "rows = [1]",
            "box = lab.Box(1)\nbig = [box, rows, bytearray(40 << 20)]\nmore = [big]",
            "box.item = 5",
        ],
        "more[0] is big, big[0].item, big[1] is rows",
        "(True, 5, True)",
    ),
}


@pytest.mark.variants("a module-False", "aliases-True", "a changed input-False")
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_later_jobs_have_the_value(k, case, is_released):
    cells, check, expected = CASES[case]
    k.ok(RUN + f"import lab\nvariant = {case, is_released}")
    for cell in cells:
        k.ok(RUN + f"{cell}\nvariant;")
        if is_released:
            k.ok(RELEASE)
    assert k.ok(RUN + f"variant\n{check}") == expected


@pytest.mark.quick
def test_a_plain_cell_is_told_why_and_has_the_other_results(k):
    seen = k.run(RUN + "import lab\nrows = [1]\nwrapped = lab.Box(rows)")
    assert "no driver" in seen.text
    seen = k.run("wrapped.item")
    assert seen.error == "TransportError" and "no driver" in seen.text
    assert k.ok("rows.append(2)", RUN + "wrapped.item") == "[1, 2]"
    assert k.ok(RUN + "wrapped = wrapped.item", "wrapped is rows") == "True"


def test_a_plain_cell_does_not_see_the_old_state_of_an_input(k):
    k.ok("items = []", RUN + "import lab\nitems.append(lab.Box(1))")
    assert k.run("len(items)").error == "TransportError"
    assert k.ok(RUN + "items[0] = items[0].item", "items") == "[1]"


@pytest.mark.long
def test_the_process_keeps_what_cannot_be_loaded_anywhere(k):
    cell = """
class Odd:
    def __setstate__(self, state): raise RuntimeError("never")
odd = Odd()
odd.n = 1
stream = (each.n for each in [odd] * 3)
"""
    assert k.ok(RUN + cell, RUN + "odd.n += 1", RUN + "next(stream)") == "2"


@pytest.mark.long
def test_a_new_kernel_reuses_the_jobs(k, start):
    cells = [RUN + "import lab\nkept = lab.Box(7)", RUN + COUNT + "kept.item += 1"]
    k.ok(*cells)
    new = start()
    new.reuses = True
    assert new.ok(*cells, RUN + "kept.item") == "8"
    assert (k.folder / "runs").read_text() == "x"

"""A cell's job runs the version of an editable package that the notebook had at its submission."""

import pytest
from support.editable import AUTORELOAD, Editable, write

from lakeshore.analysis.modules import LIBRARY_BYTES

RUN = "%%lakeshore run\n"


@pytest.fixture
def lab(tmp_path_factory):
    return Editable(tmp_path_factory.mktemp("editable"))


def test_a_job_uses_an_edit_that_autoreload_has_applied(lab, home, tmp_path):
    lab.write("losses.py", "def loss():\n    return 1\n")
    with lab.kernel(tmp_path, home) as kernel:
        kernel.ok(AUTORELOAD, "from lab.losses import loss\ndef train():\n    return loss()")
        assert kernel.ok(RUN + "train()") == "1"
        lab.write("losses.py", "def loss():\n    return 22\n")
        assert kernel.ok(RUN + "train()") == "22"


ONCE = "import sys\nassert not hasattr(sys, 'has_lab'), 'imported twice'\nsys.has_lab = True\n"


def loss_of(value):
    return f"def loss():\n    return {value}\n"


@pytest.mark.long
@pytest.mark.parametrize("padding", [0, LIBRARY_BYTES], ids=["project", "library"])
def test_an_edit_replaces_the_process_once_the_notebook_has_it(lab, home, tmp_path, padding):
    lab.write("__init__.py", ONCE)
    lab.write("tables.py", "#" * padding)
    lab.write("losses.py", loss_of(1))
    cell = RUN + "losses.loss(), os.getpid(), len(large)"
    with lab.kernel(tmp_path, home) as kernel:
        kernel.ok("import importlib, os\nfrom lab import losses", RUN + "large = bytearray(70_000_000)")
        assert "not fetched yet" in kernel.run("%lakeshore status").text
        first = kernel.literal(cell)
        lab.write("losses.py", loss_of(2))
        assert kernel.literal(cell) == first
        loss, process, size = kernel.literal("importlib.reload(losses)", cell)
        assert (loss, process != first[1], size) == (2, True, 70_000_000)

        # A generator exists only in its process, which therefore stays.
        kernel.ok(RUN + "numbers = (n for n in range(5))")
        lab.write("losses.py", loss_of(3))
        assert kernel.literal("importlib.reload(losses)", cell) == (3, process, size)
        assert kernel.ok(RUN + "next(numbers)") == "0"


@pytest.mark.long
def test_a_package_that_only_jobs_import_has_its_version_from_the_submission(lab, home, tmp_path):
    lab.write("__init__.py", ONCE)
    lab.write("losses.py", loss_of(1))
    define = "import os\ndef train():\n    from lab.losses import loss\n    return loss(), os.getpid()"
    edit = f"open({str(lab.package / 'losses.py')!r}, 'w').write({loss_of(22)!r})\n"
    with lab.kernel(tmp_path, home) as kernel:
        assert kernel.literal(define, RUN + edit + "train()")[0] == 1
        second = kernel.literal(RUN + "train()")
        assert second[0] == 22
        kernel.reuses = True
        kernel.restart()
        assert kernel.literal("%load_ext lakeshore", define, RUN + "train()") == second
        lab.write("losses.py", loss_of(333))
        kernel.restart()
        assert kernel.literal("%load_ext lakeshore", define, RUN + "train()")[0] == 333


STATE = """import importlib.util, sys
LR = 1
NAMES = []
numbers = None
class Config:
    def __init__(self):
        self.depth = 1
        self.source = (n for n in [7])
CONFIG = Config()
def add_name(name):
    NAMES.append(name)
def init():
    global numbers
    numbers = (n for n in [4])
def read():
    return LR, NAMES, CONFIG.depth
spec = importlib.util.find_spec("lab.lazy")
spec.loader = importlib.util.LazyLoader(spec.loader)
sys.modules["lab.lazy"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules["lab.lazy"])
del spec
"""


@pytest.mark.long
def test_the_state_and_the_set_up_of_a_package_arrive_once(lab, home, tmp_path):
    lab.write("__init__.py", ONCE + STATE)
    lab.write("lazy.py", "open('loaded', 'w').close()")
    lab.write("tokens.py", "import sys\nEND = sys.intern('end')\nKINDS = [END]")
    write(tmp_path / "helper.py", "N = 1")
    with lab.kernel(tmp_path, home) as kernel:
        kernel.ok("import importlib, lab, helper\nfrom lab import CONFIG")
        kernel.ok("lab.LR = 5\nlab.add_name('a')\nlab.init()\nCONFIG.depth = 2")
        assert kernel.literal(RUN + "lab.read(), next(lab.numbers), next(CONFIG.source)") == (
            (5, ["a"], 2),
            4,
            7,
        )
        kernel.ok(RUN + "lab.add_name('b')\nCONFIG.depth += 1\nlab.LR = 6")
        assert kernel.literal("lab.read(), CONFIG is lab.CONFIG, next(CONFIG.source)") == (
            (6, ["a", "b"], 3),
            True,
            7,
        )
        write(tmp_path / "helper.py", "N = 2")
        kernel.ok("importlib.reload(helper)\nlab.LR = 1")
        assert kernel.literal(RUN + "lab.read(), helper.N") == ((1, ["a", "b"], 3), 2)
        assert not (tmp_path / "loaded").exists()
        assert kernel.literal("from lab import tokens", RUN + "tokens.KINDS[0] is tokens.END")

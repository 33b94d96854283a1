"""While a job on a thread has its own modules, the notebook sees only its own."""

import contextlib

import pytest
from support.call_situations import ONCE, TRAINER
from support.submitting import Submitter
from support.waiting import wait_until

PAUSE = "def pause(name):\n    open(name, 'w').close()\n    wait_for('go')"
FORWARDING = (
    "sorted(name for name, each in list(sys.modules.items()) if 'lakeshore' in type(each).__module__)"
)
TRIAL = """
import trainer
def trial(lr):
    import helper, pkg.part
    trainer.LR = helper.LR = lr
    pause(f'started-{lr}')
    return sys.modules['trainer'].fit(), helper.fit(), os.getpid()
"""
FILES = {"trainer.py": TRAINER, "helper.py": TRAINER, "pkg/__init__.py": "", "pkg/part.py": "N = 8"}


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    root = tmp_path_factory.mktemp("threads")
    with contextlib.closing(Submitter(root, "threads")) as submitter:
        submitter.worker = "api"
        submitter.ok("%lakeshore worker start q --threads 2")
        yield submitter


def test_two_jobs_and_the_notebook_each_have_their_own_modules(nb):
    nb.enter(FILES, PAUSE, TRIAL)
    nb.submit("trial(2)", "first")
    wait_until((nb.folder / "started-2").exists)
    nb.submit("trial(3)", "second")  # the submission finds the first job's stubs
    wait_until((nb.folder / "started-3").exists)
    assert nb.kernel.literal(FORWARDING) == ["__main__", "helper", "pkg", "pkg.part", "trainer"]
    assert nb.ok("import helper, pkg.part", "trainer.fit(), helper.fit(), pkg.part.N") == "(1, 1, 8)"
    assert nb.ok("%%lakeshore run\nrate = trainer.fit()", "rate") == "1"
    (nb.folder / "go").touch()
    pid = nb.kernel.process().pid
    assert (nb.result("first"), nb.result("second")) == ((2, 2, pid), (3, 3, pid))
    assert nb.kernel.literal(FORWARDING) == []
    assert nb.ok("helper is sys.modules['helper'], helper.fit()") == "(True, 1)"


def test_a_cancelled_job_leaves_no_module_behind(nb):
    nb.enter(FILES, PAUSE, TRIAL)
    nb.submit("trial(2)")
    wait_until((nb.folder / "started-2").exists)
    assert "helper" in nb.kernel.literal(FORWARDING)
    nb.ok("q.cancel(job)")
    wait_until(lambda: nb.kernel.literal(FORWARDING) == [])
    assert nb.ok("'helper' in sys.modules") == "False"


def test_a_later_job_gets_the_change_to_a_shared_module(nb):
    cell = "from lab import shared\ndef fit():\n    pause('started')\n    return shared.fit(), os.getpid()"
    nb.enter({"lab/shared.py": ONCE + TRAINER}, PAUSE, cell)
    nb.submit("fit()")
    wait_until((nb.folder / "started").exists)
    nb.ok("shared.LR = 2")
    (nb.folder / "go").touch()
    nb.result()
    assert nb.call("fit()") == (2, nb.kernel.process().pid)

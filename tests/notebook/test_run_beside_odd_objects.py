"""`%%lakeshore run` works whatever other libraries have put into the kernel and into the job's process."""

import pytest
from support.cells import RUN
from support.projects import project

ODD = """
import importlib.util, logging, sys, types, warnings

class Proxy:
    "Raises for everything, like an unbound context-local object."
    def _fail(self, *args):
        raise LookupError("not bound")
    __getattr__ = __eq__ = __bool__ = __reduce_ex__ = _fail
    __class__ = __dict__ = property(_fail)
    __hash__ = object.__hash__

class Stub(types.ModuleType):
    def __getattr__(self, name):
        raise OSError("the library is not installed")

class StderrHandler(logging.StreamHandler):
    "That of dill."
    stream = property(lambda self: sys.stderr)
    def __init__(self):
        logging.Handler.__init__(self)

class Format:
    def format(self, record):
        return record.getMessage()

def lazy(name):
    spec = importlib.util.spec_from_file_location(name, "never.py")
    spec.loader = importlib.util.LazyLoader(spec.loader)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module

sys.modules.update(torch=Proxy(), matplotlib=Proxy(), odd_proxy=Proxy(), mpmath=None)
sys.modules.update(pandas=Stub("pandas"), sklearn=lazy("sklearn"))
sys.modules.update({"numpy.random": Stub("numpy.random"), "tqdm.std": Proxy()})
logging.getLogger("dill").addHandler(StderrHandler())
handler = logging.StreamHandler()
handler.setFormatter(Format())
logging.getLogger("formatted").addHandler(handler)
"""


@pytest.mark.slow
def test_a_cell_runs_and_is_reused_beside_objects_that_raise(tmp_path):
    setup = (
        "import contextlib, logging, odd, pandas, sys\nproxy = odd.Proxy()",
        "with contextlib.suppress(OSError): import sklearn",  # since 3.13, `import` passes on these errors
        "odd_proxy, sklearn = sys.modules['odd_proxy'], sys.modules['sklearn']",
        "logging.getLogger('mine').setLevel(7); values = [1]",
    )
    cell = "values.append(logging.getLogger('mine').level)\nnames = len(globals())"
    with project(tmp_path, reuses=True) as start:
        for is_reused in (False, True):
            k = start()
            (k.folder / "odd.py").write_text(ODD)
            (k.folder / "never.py").write_text("raise OSError('it cannot be loaded')")
            k.ok(*setup)
            seen = k.run(RUN + cell)
            assert seen.error is None, seen.text
            assert ("attached to job" in seen.text) == is_reused, seen.text
            assert k.ok("values") == "[1, 7]"
            assert "`made` could not be returned" in k.run(RUN + "made = odd.Proxy()").text
        k.ok("%unload_ext lakeshore", "import os, posix, random")
        assert k.ok("os.urandom is random._urandom is posix.urandom") == "True"
        assert k.ok("'run_code' in vars(get_ipython())") == "False"


@pytest.mark.slow
def test_a_job_logs_although_the_format_needs_a_subclass_of_formatter(tmp_path):
    colored = """
import logging
class Colored(logging.Formatter):
    def format(self, record):
        record.color = "<red>"
        return super().format(record)
handler = logging.StreamHandler()
handler.setFormatter(Colored("%(color)s%(message)s"))
logging.getLogger("mine").addHandler(handler)
"""
    with project(tmp_path) as start:
        k = start()
        k.ok(colored)
        shown = k.run(RUN + "logging.getLogger('mine').warning('in the job')").text
        assert "WARNING:mine:in the job" in shown
        assert "Logging error" not in shown
        assert "<red>here" in k.run("logging.getLogger('mine').warning('here')").text


@pytest.mark.slow
@pytest.mark.parametrize("magic", ["run", "submit --wait 60 -r found", "submit --resume --wait 60 -r found"])
def test_a_class_may_have_no_module(tmp_path, magic):
    make = "def make(): return eval(\"type('Pointer', (), {'size': 8})\", {})()\nbeside = [make()]"
    fit = "def fit(divisor):\n    pointer = make()\n    for _ in range(2): pass\n"
    fit += "    return pointer.size / divisor"
    with project(tmp_path) as start:
        k = start(LAKESHORE_SNAPSHOT_EVERY="0")
        k.ok(make, fit, f"%%lakeshore {magic}\n{'found' if magic == 'run' else 'job'} = fit(2)")
        assert k.ok("found") == "4.0"
        failed = k.run(f"%%lakeshore {magic} --retries 0\njob = fit(0)")
        assert "ZeroDivisionError" in failed.text
        assert "__module__" not in failed.text

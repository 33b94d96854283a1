"""`run.once` in a notebook's jobs, each of which has its own copies of the notebook's definitions."""

import contextlib

import pytest
from support.long_form import LONG
from support.submitting import Submitter

LOADER = """
def load(name):
    with open("loads", "a") as log:
        print(name, file=log)
    return {value}
"""
NET = """
import dataclasses, pickle
from lakeshore import run
@dataclasses.dataclass(frozen=True)
class Size:
    n: int
class Net:
    def __init__(self, name):
        self.name, self.sizes = name, [Size(1)]
    def __call__(self, x):
        return x * {factor}
seen = []
def score(name, x):
    seen.append(x)
    net = run.once(load, name)
    is_own = isinstance(net, Net) and pickle.loads(pickle.dumps(net)).sizes == [Size(1)]
    return net.name, net(x), len(seen), is_own
"""


@pytest.fixture(scope="module", params=["thread", "process", *(["detached", "automatic"] if LONG else [])])
def nb(request, tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("once"), request.param)) as submitter:
        yield submitter


def loads(nb):
    return (nb.folder / "loads").read_text().split()


def test_a_sweep_loads_once_and_its_jobs_keep_their_fresh_state(nb):
    nb.enter({}, LOADER.format(value="Net(name)"), NET.format(factor=2))
    assert nb.call("[score('a', x) for x in range(3)]") == [("a", 2 * x, 1, True) for x in range(3)]
    nb.ok(LOADER.format(value="Net(name)"), NET.format(factor=2))
    assert nb.call("[score(name, 1) for name in 'aba']") == [(name, 2, 1, True) for name in "aba"]
    assert loads(nb) == ["a", "b", "a"]  # the job that loaded "b" has freed "a"
    nb.ok(NET.format(factor=3))
    assert nb.call("score('a', 1)") == ("a", 3, 1, True)
    assert loads(nb) == ["a", "b", "a", "a"]


@pytest.mark.parametrize(
    "file, imports, value",
    [
        ("nets.py", "import nets", "nets.factor()"),
        ("nets.py", "", "factor()"),
        ("lab/nets.py", "import lab.nets", "lab.nets.factor()"),
        ("lab/inner.py", "", "factor()"),
    ],
    ids=["neighbor", "neighbor in the loader", "editable", "editable in the loader"],
)
def test_an_edit_of_a_module_that_the_loader_uses_loads_again(nb, file, imports, value):
    module = file.removesuffix(".py").replace("/", ".")
    loader = LOADER.format(value=value)
    if not imports:
        loader = loader.replace("    with", f"    from {module} import factor\n    with")
    cell = f"from lakeshore import run\n{imports}\n{loader}\ndef get(): return run.once(load, 'a')"
    nb.enter({file: "def factor(): return 1"}, cell)
    assert nb.call("[get(), get(), get()]") == [1, 1, 1]
    assert loads(nb) == ["a"]
    nb.write({file: "def factor(): return 2"})
    nb.ok(f"if {module!r} in sys.modules: importlib.reload(sys.modules[{module!r}])")
    assert nb.call("[get(), get()]") == [2, 2]
    assert loads(nb) == ["a", "a"]


def test_an_edit_of_a_module_that_a_library_imports_by_name_loads_again(nb):
    cell = "import pkgutil, zoo\nfrom lakeshore import run\n"
    cell += "def get(): return run.once(pkgutil.resolve_name, 'zoo:N')"
    nb.enter({"zoo.py": "N = 1"}, cell)
    assert nb.call("get()") == 1
    nb.write({"zoo.py": "N = 22"})
    nb.ok("importlib.reload(zoo)")
    assert nb.call("get()") == 22


def test_a_changed_setting_in_a_module_loads_again(nb):
    cell = "import settings_file\nfrom lakeshore import run\ndef get(): return run.once(load, 'a')"
    nb.enter({"settings_file.py": "N = 1"}, LOADER.format(value="settings_file.N"), cell)
    assert nb.call("[get(), get()]") == [1, 1]
    nb.ok("settings_file.N = 2")
    assert nb.call("get()") == 2
    assert loads(nb) == ["a", "a"]


def test_a_value_that_cannot_get_the_classes_of_the_job_is_loaded_again_with_a_warning(nb):
    cell = (
        "import enum\nfrom lakeshore import run\nclass Mode(enum.Enum):\n    FAST = 1\n"
        "def get(): return run.once(load, 'a')['mode'] is Mode.FAST"
    )
    nb.enter({}, LOADER.format(value="{'mode': Mode.FAST}"), cell)
    assert [nb.call("get()"), nb.call("get()")] == [True, True]
    assert "its value holds a member of your enum Mode" in nb.log()


@pytest.mark.parametrize(
    "value, change",
    [
        ("getattr(zoo, name)()", None),
        ("int(os.environ['SIZE'])", "os.environ['SIZE'] = '2'"),
        ("importlib.import_module('z' + 'o' * len(name * 2)).a()", None),
        ("getattr(zoo, name.upper())", "zoo.A = 2"),
        ("globals()[name]()", "def a(): return 2"),
        ("int(os.getenv(VARIABLE))", "os.environ['SIZE'] = '2'"),
    ],
)
def test_a_change_of_what_the_loader_looks_up_by_name_loads_again(nb, value, change):
    cell = (
        "import zoo\nfrom lakeshore import run\nVARIABLE = 'SIZE'\nos.environ['SIZE'] = '1'\n"
        "def a(): return 1\ndef get(): return run.once(load, 'a')"
    )
    nb.enter({"zoo.py": "A = 1\ndef a(): return 1"}, LOADER.format(value=value), cell)
    assert nb.call("[get(), get()]") == [1, 1]
    if change is None:
        nb.write({"zoo.py": "A = 1\ndef a(): return 2"})
    nb.ok(change or "importlib.reload(zoo)")
    assert nb.call("[get(), get()]") == [2, 2]
    assert loads(nb) == ["a", "a"]


@pytest.mark.parametrize(
    "value, n_loads",
    [
        ("[lambda: seen[0]]", 3),
        ("[lambda: os.path.basename(f'/{len(name)}') and None]", 1),
        ("[lambda: scales.N]", 3),
        ("[(lambda module: lambda: module.N)(scales)]", 1),
    ],
    ids=["a global", "only libraries", "a module", "a closure"],
)
def test_a_function_in_the_value_never_uses_the_globals_of_an_earlier_job(nb, value, n_loads):
    cell = """
import scales
from lakeshore import run
seen = []
def get(n):
    [hook] = run.once(load, "a")
    seen.append(n)
    scales.N = n
    return hook() or n
"""
    nb.enter({"scales.py": "N = 0"}, LOADER.format(value=value), cell)
    assert [nb.call(f"get({n})") for n in (1, 2, 3)] == [1, 2, 3]
    assert len(loads(nb)) == n_loads
    assert ("run.once calls __main__.load again" in nb.log()) is (n_loads > 1)


def test_a_function_that_resumes_keeps_it_too(nb):
    nb.enter({}, LOADER.format(value="Net(name)"), NET.format(factor=2))
    assert nb.call("[score('a', x) for x in range(2)]", "-q --resume") == [
        ("a", 0, 1, True),
        ("a", 2, 1, True),
    ]
    assert loads(nb) == ["a"]


def test_simultaneous_jobs_on_threads_each_see_their_own_classes(tmp_path):
    cell = """
def meet(n):
    net = run.once(load, "a")
    open(f"has-{n}", "w").close()
    wait_for(f"has-{1 - n}")
    return isinstance(net, Net)
"""
    with contextlib.closing(Submitter(tmp_path, "threads")) as nb:
        nb.ok("%lakeshore worker start q --threads 2")
        nb.enter({}, LOADER.format(value="Net(name)"), NET.format(factor=2), cell)
        assert nb.call("[meet(0), meet(1)]") == [True, True]
        assert nb.call("[score('a', x) for x in range(6)]") == [("a", 2 * x, 1, True) for x in range(6)]
        assert loads(nb) == ["a", "a"]


def test_a_busy_worker_frees_the_value_of_each_earlier_checkpoint(nb):
    cell = """
import gc
from lakeshore import run
class Weights(set):
    pass
def evaluate(number):
    run.once(Weights, [number])
    return sum(type(each).__name__ == "Weights" for each in gc.get_objects())
"""
    nb.enter({}, cell)
    assert nb.call("[evaluate(number) for number in range(5)]") == [1, 2, 2, 2, 2]

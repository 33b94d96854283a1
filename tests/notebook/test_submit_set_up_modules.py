"""A submitted call has what the import of its modules does to libraries, and the markers of libraries."""

import contextlib

import pytest
from support.configured_modules import LOCKED, REGISTRY, WITHOUT_LIBRARIES, check
from support.submitting import Submitter


@pytest.fixture(scope="module", params=["api", "automatic"])
def nb(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("set-up")
    with contextlib.closing(Submitter(root, request.param)) as submitter:
        (packages,) = submitter.root.glob("env/lib/python*/site-packages")
        (packages / "registry.py").write_text(REGISTRY)
        yield submitter


@pytest.mark.parametrize("name", WITHOUT_LIBRARIES)
def test_jobs_give_the_result_of_a_direct_call(nb, name):
    check(nb, WITHOUT_LIBRARIES[name])


def test_each_job_has_the_registration_of_its_submission(nb):
    def version(n):
        return {"work.py": f"import registry\nregistry.remember('v', lambda: {n} * N)\nN = 1\n{fit}"}

    fit = "def fit():\n    return registry.get('v')()"
    nb.enter(version(1), "import work")
    with nb.busy():
        nb.submit("work.fit()", "first")
        nb.ok("work.N = 2")
        nb.submit("work.fit()", "second")
        nb.write(version(30))
        nb.ok("importlib.reload(work)")
        nb.submit("work.fit()", "third")
    assert [nb.result(name) for name in ("first", "second", "third")] == [1, 2, 30]


def test_a_decorator_of_a_library_changes_the_real_globals_of_that_library(nb):
    nb.enter({}, "import registry\n@registry.evaluating\ndef mode():\n    return registry.present_mode()")
    assert nb.call("mode()") == "evaluation"


def test_a_lock_that_the_notebook_has_imported_is_that_of_its_module(nb):
    cell = "from work import lock, is_locked\ndef check():\n    with lock:\n        return is_locked()"
    nb.enter({"work.py": LOCKED + "def is_locked():\n    return lock.locked()"}, cell)
    assert nb.call("check()") is True


def test_a_string_stays_a_marker_beside_large_data(nb):
    cell = "import argparse\nrows = list(map(str, range(300_000)))\nflag = argparse.SUPPRESS"
    nb.enter({}, cell, "def check():\n    return len(rows), flag is argparse.SUPPRESS")
    assert nb.call("check()") == (300_000, True)


def test_a_job_returns_an_instance_of_an_imported_module(nb):
    model = "class Model:\n    def fit(self):\n        with lock:\n            return self"
    nb.enter({"work.py": LOCKED + model}, "import work\ndef train():\n    return work.Model().fit()")
    nb.submit("train()")
    assert nb.ok("model = %lakeshore result job --timeout 60", "type(model) is work.Model") == "True"


def test_a_job_returns_the_globals_of_a_script(nb):
    nb.enter({"train.py": "total = 3"}, "from runpy import run_path")
    nb.submit("run_path('train.py')")
    assert nb.ok("names = %lakeshore result job --timeout 60", "names['total']") == "3"


def test_the_refusal_for_a_librarys_function_names_the_users_variable(nb):
    source = (
        "rows = (n for n in [1])\ndef wrap(function):\n    state = [rows]\n    return lambda: function(state)"
    )
    (packages,) = nb.root.glob("env/lib/python*/site-packages")
    (packages / "wrapping.py").write_text(source)
    nb.enter({}, "import wrapping\ncounted = wrapping.wrap(len)\ndef train():\n    return counted()")
    seen = nb.kernel.run(f"%%lakeshore submit {nb.queue}\njob = train()")
    assert seen.status == "error" and "the global 'counted'" in seen.text, seen.text
    assert "state" not in seen.text.replace("execution state", "")


def test_a_configuration_that_cannot_be_copied_is_not_replaced_by_defaults(nb):
    library = (
        "bound = {}\ndef parse(**values):\n    bound.update(values)\ndef _bound():\n    return bound\n"
        "def configurable(function):\n    return lambda: function(**_bound())"
    )
    (packages,) = nb.root.glob("env/lib/python*/site-packages")
    (packages / "binding.py").write_text(library)
    source = "import binding\n@binding.configurable\ndef fit(rate=1):\n    return rate"
    nb.enter({"work.py": source}, "import binding, work\nbinding.parse(rate=5)")
    assert "would use their defaults" in nb.kernel.run("%%lakeshore submit\nwork.fit()").text
    nb.ok("def train():\n    binding.parse(rate=5)\n    return work.fit()")
    assert nb.call("train()") == 5

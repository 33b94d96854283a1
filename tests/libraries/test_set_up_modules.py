"""Modules that configure real libraries, through a plain kernel, `run` and `submit`."""

import contextlib
import importlib.util

import pytest
from support.configured_modules import GIN, WITH_LIBRARIES, WITH_OWN_CLASSES, check
from support.submitting import Submitter

KEY = "sk-proj-4f9aB7c1D2e3F4a5B6c7D8e9F0a1B2c3"
ASKING = """
from absl import flags
KEY = flags.DEFINE_string("api_key", "none", "")
def ask():
    return 0.1, KEY.value
"""


@pytest.fixture(scope="module", params=["api", "automatic"])
def nb(request, tmp_path_factory):
    for name in ("torch", "gymnasium", "absl", "gin", "hydra", "loguru"):
        if importlib.util.find_spec(name) is None:
            pytest.skip(f"needs {name}, which `python3 tasks.py test all` installs")
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("set-up"), request.param)) as submitter:
        yield submitter


@pytest.mark.parametrize("name", WITH_LIBRARIES)
def test_jobs_give_the_result_of_a_direct_call(nb, name):
    check(nb, WITH_LIBRARIES[name])


@pytest.mark.parametrize("name", WITH_OWN_CLASSES)
def test_a_configuration_has_the_classes_of_the_call(nb, tmp_path, name):
    with contextlib.closing(Submitter(tmp_path, nb.worker)) as own:
        check(own, WITH_OWN_CLASSES[name])


def test_a_job_does_not_get_the_gin_constants_of_an_earlier_job(nb):
    define = "gin.clear_config(clear_constants=True)\ngin.constant('ROWS', {})"
    nb.enter({}, "import gin\ndef size():\n    return len(gin.query_parameter('ROWS'))", define.format("[1]"))
    assert nb.call("size()") == 1
    nb.ok(define.format("list(range(100_000))"))
    nb.submit("size()")
    assert nb.kernel.run("%lakeshore result job --timeout 60").error == "InvocationFailed"
    nb.ok("gin.clear_config(clear_constants=True)\ndef own():\n    return gin.constant('ROWS', 3)")
    assert nb.call("own()") is None


def test_the_missing_value_of_omegaconf_stays_itself(nb):
    conf = "@dataclasses.dataclass\nclass Conf:\n    path: str = omegaconf.MISSING"
    is_missing = "def is_missing():\n    return dataclasses.fields(Conf)[0].default is omegaconf.MISSING"
    nb.enter({}, "import dataclasses, omegaconf", conf, is_missing)
    assert nb.call("is_missing()") is True


def test_a_queued_job_has_the_bindings_of_its_submission(nb):
    nb.enter({"swept.py": GIN.format("step")}, "import gin, swept")
    with nb.busy():
        for n in (1, 2):
            nb.ok(f"gin.bind_parameter('step.rate', {n})")
            nb.submit("swept.step()", f"job{n}")
    assert (nb.result("job1"), nb.result("job2")) == ((1, None), (2, None))


@pytest.mark.parametrize(
    ("source", "cell", "subject"),
    [
        (GIN.format("ask"), "gin.bind_parameter('ask.act', key)", "the gin binding `secret.ask.act`"),
        (
            ASKING,
            "secret.flags.FLAGS(['ask', f'--api_key={key}'])",
            "the flag --api_key",
        ),
    ],
    ids=["gin", "absl"],
)
def test_a_credential_is_neither_stored_nor_replaced_by_the_default(nb, source, cell, subject):
    nb.enter({"secret.py": source, "key.txt": KEY}, "import gin, secret\nkey = open('key.txt').read()", cell)
    nb.ok("def dashes():\n    return secret.ask()[1].count('-')")
    nb.submit("dashes()")
    assert f"{subject} was not copied" in nb.kernel.run("%lakeshore result job --timeout 60").text
    assert f"{subject} was not copied" in nb.kernel.run("%%lakeshore run\nn = dashes()").text
    assert nb.ok("dashes()") == "2"
    stored = b"".join(file.read_bytes() for file in (nb.root / "home").rglob("*") if file.is_file())
    assert KEY.encode() not in stored

"""Pyro keeps the parameters of a model in a global store, which no variable refers to."""

import contextlib
import importlib.util

import pytest
from support.resumed_calls import same_as_direct
from support.resuming import ALWAYS, times_run
from support.submitting import Submitter

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("pyro"), reason="needs Pyro"),
]

MODEL = """
import pyro, torch
import pyro.distributions as dist
from pyro.infer import SVI, Trace_ELBO, autoguide
DATA = torch.linspace(1, 2, 8)
def model():
    for name in ["mean"]:
        mean = pyro.sample(name, dist.Normal(0.0, 1.0))
    with pyro.plate("rows", 8):
        pyro.sample("seen", dist.Normal(mean, 1.0), obs=DATA)
def with_parameters():
    def guide():
        scale = pyro.param("scale", torch.tensor(1.0), constraint=dist.constraints.positive)
        pyro.sample("mean", dist.Normal(pyro.param("loc", torch.tensor(0.0)), scale))
    return guide
def with_module():
    encoder = torch.nn.Linear(8, 1)
    def guide():
        pyro.module("encoder", encoder)
        pyro.sample("mean", dist.Normal(encoder(DATA)[0], 1.0))
    return guide
def automatic():
    return autoguide.AutoNormal(model)
def fit(make_guide):
    pyro.set_rng_seed(0)
    pyro.clear_param_store()
    store = pyro.get_param_store()
    svi = SVI(model, make_guide(), pyro.optim.Adam({"lr": 0.1}), Trace_ELBO())
    losses = []
    for step in range(6):
        reached(step, 3)
        losses.append(svi.step())
    return losses, store is pyro.get_param_store(), {name: each.tolist() for name, each in store.items()}
"""


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("pyro"), "process", **ALWAYS)) as started:
        yield started


@pytest.mark.parametrize("guide", ["with_parameters", "with_module", "automatic"])
def test_a_job_resumes_with_the_parameter_store(notebook, guide):
    notebook.enter({}, MODEL)
    notes = same_as_direct(notebook, f"fit({guide})", set_up="pyro.clear_param_store()", flags="--retries 2")
    assert times_run(notebook, 0) == 1, notes
    assert "did not call" not in notes
    assert "parameter store" not in notebook.log()


def test_a_job_says_that_it_lacks_the_parameters_of_the_notebook(notebook):
    notebook.enter({}, MODEL, "def count(): return len(pyro.get_param_store())")
    notebook.ok("pyro.param('trained', torch.tensor(5.0))")
    assert "use `save` and `load` of `pyro.get_param_store()`" in notebook.submit("count()")


def test_a_cell_says_that_its_parameters_stay_in_the_job(notebook):
    notebook.enter({}, MODEL, "pyro.clear_param_store()")
    seen = notebook.kernel.run("%%lakeshore run q\npyro.param('trained', torch.tensor(5.0));")
    assert "the parameter store of Pyro could not be read in the job" in seen.text


def test_an_automatic_guide_keeps_its_model_on_both_sides(notebook):
    set_up = "guide = autoguide.AutoGuideList(model)\nguide.append(automatic())"
    notebook.enter({}, MODEL, set_up, "def draw(): return list(guide()), guide[0].master() is guide")
    assert notebook.call("draw()") == (["mean"], True)
    notebook.ok("%%lakeshore run q\nfound = draw()")
    assert notebook.kernel.value("(found, draw())") == ((["mean"], True),) * 2


def test_a_returned_guide_has_its_model(notebook):
    notebook.enter({}, MODEL)
    notebook.submit("automatic()")
    notebook.ok("guide = %lakeshore result job --timeout 60")
    assert notebook.kernel.value("list(guide())") == ["mean"]


def test_a_guide_in_a_module_keeps_its_model(notebook):
    module = f"{MODEL}\nguide = automatic()\ndef draw(): return list(guide())"
    notebook.enter({"inference.py": module}, "import inference")
    assert notebook.call("inference.draw()") == ["mean"]
    notebook.ok("%%lakeshore run q\nfound = inference.draw()")
    assert notebook.kernel.value("(found, inference.draw())") == (["mean"], ["mean"])

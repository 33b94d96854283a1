"""The habits of tutorials, after the kernel's process has died between two cells."""

import pytest

GRAPHS = """
import torch
w = torch.ones(2, requires_grad=True)
used = (w * w).sum(); used.backward()
loss, shifted = (w * w).sum(), [w + 1]
"""


def named_in(seen):
    return {line.strip().partition(": ")[0] for line in seen.text.splitlines() if line.startswith("  ")}


def result_of(seen):
    return next(each["content"]["data"] for each in seen.messages if each["msg_type"] == "execute_result")


def test_a_function_outlasts_its_widget(notebook):
    nb = notebook()
    nb.ok("from ipywidgets import interact\ndef f(x): return x * f.scale\nf.scale = 2", "interact(f, x=1)")
    nb.kill()
    seen = nb.run("f(2)")
    assert seen.value == "4"
    assert named_in(seen) == {"the widgets"}
    assert nb.ok("interact(f, x=3).widget.result") == "6"


@pytest.mark.long
def test_sympy_keeps_its_names_and_its_printing(notebook):
    pytest.importorskip("sympy")
    nb = notebook()
    nb.ok("from sympy import *\nx = Symbol('x')\ninit_printing(use_latex='mathjax', latex_mode='equation')")
    before = result_of(nb.run("2 * x"))
    assert "equation" in before["text/latex"]
    nb.kill()
    seen = nb.run("2 * x")
    assert result_of(seen) == before
    assert not named_in(seen)


@pytest.mark.long
def test_a_graph_is_named_if_backward_could_still_use_it(notebook):
    pytest.importorskip("torch")
    nb = notebook()
    nb.ok(GRAPHS)
    nb.kill()
    seen = nb.run("loss.item()")
    assert seen.value == "2.0"
    assert named_in(seen) == {"the autograd graph of loss, shifted"}
    nb.wait_until_saved()
    assert nb.survey().missing == {}


@pytest.mark.long
def test_the_cause_of_an_error_has_none_of_our_frames(notebook):
    seen = notebook().run(
        "import subprocess\ntry: subprocess.run(['./absent'])\nexcept OSError as e: raise ValueError from e"
    )
    error = next(each["content"] for each in seen.messages if each["msg_type"] == "error")
    text = "".join(error["traceback"])
    assert "FileNotFoundError" in text
    assert "lakeshore/cells" not in text


def test_pyro_keeps_its_parameters(notebook):
    pytest.importorskip("pyro")
    nb = notebook()
    nb.ok("import pyro, torch\nlayer = torch.nn.Linear(1, 1)\npyro.module('layer', layer)")
    nb.ok("pyro.param('loc', torch.tensor(1.0))\npyro.get_param_store().save('store.pt')")
    nb.ok("pyro.clear_param_store()", "pyro.get_param_store().load('store.pt')")
    nb.ok("del pyro.get_param_store()['layer$$$bias']\npyro.module('layer', layer)")
    nb.ok("pyro.get_param_store()['loc'] = torch.tensor(2.0)")
    nb.ok("guide = pyro.infer.autoguide.AutoNormal(print)")
    nb.wait_until_saved()
    assert nb.ok("callable(guide.model)") == "True"
    nb.kill()
    seen = nb.run("pyro.param('loc').item(), pyro.param('layer$$$bias') is layer.bias")
    assert seen.value == "(2.0, True)"
    assert not named_in(seen), seen.text
    assert nb.ok("callable(guide.model)") == "True"

"""The settings of JAX, Keras, polars and PyTorch reach a job, and return from it."""

import importlib.util

import pytest
from support.cells import RUN
from support.projects import project

LIBRARIES = ("jax", "keras", "polars", "torch")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, LIBRARIES)),
        reason="needs the libraries that `python3 tasks.py test all` installs",
    ),
]


@pytest.fixture(scope="module")
def k(tmp_path_factory):
    with project(tmp_path_factory.mktemp("settings")) as start:
        yield start(KERAS_BACKEND="jax")


def test_jax_keeps_double_precision(k):
    k.ok("import jax, jax.numpy as jnp\njax.config.update('jax_enable_x64', True)\nx = jnp.array(1e-10)")
    assert k.ok(RUN + "str((x + 1).dtype)") == "'float64'"
    k.ok("jax.config.update('jax_enable_x64', False)")
    assert k.ok(RUN + "str(jnp.ones(1).dtype)") == "'float32'"
    k.ok(RUN + "jax.config.update('jax_enable_x64', True)\ny = jnp.array(1 + 1e-10)")
    assert k.ok("float(y) > 1, str(jnp.ones(1).dtype)") == "(True, 'float64')"
    k.ok("jax.config.update('jax_enable_x64', False)")


@pytest.mark.long
def test_keras_has_the_same_policy_and_names(k):
    k.ok("import keras\nkeras.mixed_precision.set_global_policy('mixed_float16')\nkeras.layers.Dense(1)")
    cell = "layer = keras.layers.Dense(1)\nkeras.config.set_epsilon(0.5)\nlayer.compute_dtype, layer.name"
    assert k.ok(RUN + cell) == "('float16', 'dense_1')"
    assert k.ok("keras.config.epsilon(), keras.layers.Dense(1).name") == "(0.5, 'dense_2')"


def test_polars_continues_its_random_numbers(k):
    k.ok("import polars as pl\ndef draw():\n    return pl.Series(range(99)).sample(5).to_list()")
    k.ok("pl.set_random_seed(7)\nplain = [draw() for _ in range(4)]")
    k.ok("pl.set_random_seed(7)\npl.Config.set_tbl_rows(2)\na = draw()")
    k.ok(RUN + "b = draw()\ntable = str(pl.Series(range(9)))", "c = draw()", RUN + "d = draw()")
    assert k.ok("[a, b, c, d] == plain, table == str(pl.Series(range(9)))") == "(True, True)"
    k.ok(RUN + "pl.set_random_seed(7)")
    assert k.ok("draw() == a") == "True"


def test_pytorch_has_the_same_threads_and_flags(k):
    flags = "torch.get_num_threads(), torch.is_anomaly_enabled(), torch.backends.cuda.matmul.allow_tf32"
    k.ok("import torch\ntorch.set_num_threads(7)\ntorch.autograd.set_detect_anomaly(True)")
    k.ok("torch.backends.cuda.matmul.allow_tf32 = True")
    seen = k.run(RUN + flags)
    assert seen.value == "(7, True, True)"
    assert "could not" not in seen.text
    k.ok(RUN + "torch.set_num_threads(5)\ntorch.set_anomaly_enabled(False)")
    k.ok(RUN + "torch.backends.cuda.matmul.allow_tf32 = False")
    assert k.ok(flags) == "(5, False, False)"


def test_bokeh_draws_in_the_notebook_from_another_process(k):
    pytest.importorskip("bokeh")
    k.ok("from bokeh.plotting import figure, output_notebook, show\noutput_notebook()")
    k.ok("def draw():\n    show(figure())", "%lakeshore worker start charts")
    seen = k.run("%%lakeshore submit charts --wait\njob = draw()")
    assert (
        sum("application/vnd.bokehjs_exec.v0+json" in shown.get("data", ()) for _, shown in seen.outputs) == 1
    )

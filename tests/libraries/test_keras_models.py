"""Models of Keras give the plain numbers, whichever of their cells run as jobs."""

import importlib.util
import os
from pathlib import Path

import pytest
from support.cells import RUN
from support.projects import project

START = """
import keras, numpy as np
from keras import layers
keras.utils.set_random_seed(0)
X = np.linspace(0, 1, 32, dtype="float32").reshape(8, 4)
"""
SCALE = """
class Scale(layers.Layer):
    def __init__(self, factor, **kwargs):
        super().__init__(**kwargs)
        self.factor = factor
    def build(self, shape):
        self.w = self.add_weight(shape=(shape[-1],))
    def call(self, x):
        return self.factor * self.w * x
"""
NET = """
class Net(keras.Model):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner
        self.heads = [layers.Dense(1)]
    def call(self, x):
        return self.heads[0](self.inner(x))
"""
INNER = "watched = keras.Sequential([keras.Input((4,)), layers.Dense(2)])"
COMPILE = "model.compile('adam', 'mse')"
CASES = {
    "standard": [INNER, "model = watched", COMPILE],
    "unbuilt": [
        "watched = model = keras.Sequential([layers.Dense(3), layers.Dropout(0.2), layers.Dense(1)])",
        COMPILE,
    ],
    "custom layer and loss": [
        SCALE + "def loss(a, b): return keras.ops.mean(abs(a - b))",
        "watched = model = keras.Sequential([keras.Input((4,)), Scale(2), layers.Dense(1)])",
        "model.compile('adam', loss)",
    ],
    "subclass around a model": [NET, INNER, "model = Net(watched)", COMPILE],
    "shared model": [INNER, "model = keras.Sequential([keras.Input((4,)), watched])", COMPILE],
    "graph over several cells": [
        "inputs = keras.Input((4,))\nwatched = layers.Dense(2)\nshift = 1",
        "x = layers.Lambda(lambda t: t + shift)(watched(inputs))\nfor _ in range(60): x = layers.ReLU()(x)",
        "model = keras.Model(inputs, layers.Dense(1)(x))",
        COMPILE,
    ],
}
FIT = "history = model.fit(X, X[:, :1], verbose=0)"
RESULT = "history.history, [each.tolist() for each in watched.get_weights()]"


@pytest.fixture(scope="module")
def k(tmp_path_factory):
    if not all(map(importlib.util.find_spec, ("keras", "jax"))):
        pytest.skip("needs Keras and JAX")
    with project(tmp_path_factory.mktemp("keras")) as start:
        # Most of the time goes into compiling these tiny models.
        yield start(KERAS_BACKEND=os.environ.get("KERAS_BACKEND", "jax"), JAX_DISABLE_MOST_OPTIMIZATIONS="1")


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_training_gives_the_plain_weights(k, case):
    cells = [*CASES[case], FIT, FIT]
    expected = k.ok("%reset -f", START, *cells, RESULT)
    fresh = RUN.replace("\n", " --fresh\n")
    for every in (1, 2):
        k.ok("%reset -f", START)
        for number, cell in enumerate(cells):
            seen = k.run(fresh + cell if (len(cells) - number) % every == 0 else cell)
            assert seen.error is None and "could not" not in seen.text, seen.text
        assert k.ok(RESULT) == expected
        if case == "standard":  # it travels as a file, which any version and backend can load
            assert (
                k.ok("from lakeshore.integrations.keras.parts import is_exact", "is_exact(model)") == "False"
            )


@pytest.mark.long
def test_a_model_survives_a_job_that_reads_it_while_the_clock_ticks(k):
    """Its file has the time of saving. Here, the first reading differs from all later ones."""
    trip = f"""
import sys; sys.path.append({str(Path(__file__).parents[1])!r})
import datetime, time
from unittest import mock
from lakeshore.cells.pickling.states import Differ
from support.round_trips import Trip

def tick(differ, obj, form=Differ.form):
    if isinstance(obj, keras.Model):
        clock.now.return_value = datetime.datetime(2001, 1, 1)
    return form(differ, obj)

with (
    mock.patch("keras.src.saving.saving_lib.datetime") as module,
    mock.patch("time.localtime", return_value=time.localtime()),
    mock.patch.object(Differ, "form", tick),
):
    clock = module.datetime
    clock.now.return_value = datetime.datetime(2000, 1, 1)
    trip = Trip({START + INNER!r}, "model = watched")
"""
    assert k.ok("%reset -f", START, trip, "trip.names['model'].count_params()") == "10"

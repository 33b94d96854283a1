"""Unchanged cells continue after their job is killed."""

import pytest
from resuming import ALWAYS, same_as_plain, times_run
from running import project


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with project(tmp_path_factory.mktemp("resume")) as start:
        yield start(**ALWAYS)


START = """
import random, numpy as np
random.seed(1)
np.random.seed(1)
weights, losses = np.zeros(3), []
view = weights[1:]
"""


def test_a_loop_continues_in_place(notebook):
    loop = """
reached("before")
for epoch in range(10):
    weights += np.random.rand(3) * random.random()
    losses.append(float(weights.sum()))
    reached(epoch, 8)
"""
    seen = same_as_plain(notebook, START, loop, "losses, view.tolist(), random.random()")
    assert [times_run(notebook, step) for step in ("before", 7, 8, 9)] == [1, 1, 2, 1]
    assert "resumed at line" in seen.text


def test_a_function_continues_with_its_locals_and_closures(notebook):
    start = f"""{START}
def fit(weights, epochs=5):
    reached("before")
    total = 0
    def add(amount):
        nonlocal total
        total += amount
    history = []
    for epoch in range(epochs):
        for batch in range(3):
            weights += np.random.rand(3)
            add(weights.sum())
            reached((epoch, batch), (1, 1), (3, 2))
        history.append(float(total))
    return history
"""
    same_as_plain(notebook, start, "%%time\nlosses += fit(weights)", "losses, view.tolist()")
    assert [times_run(notebook, step) for step in ("before", (1, 0), (1, 1), (3, 2))] == [1, 1, 2, 2]

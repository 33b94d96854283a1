"""A short test of `submit`, `run` and the durable kernel. CI runs it on every supported Python."""

import pytest
from support.resuming import ALWAYS, same_as_plain, times_run

pytestmark = pytest.mark.quick

MODEL = """
from dataclasses import dataclass, field

@dataclass
class Model:
    weight: float = 0.0
    losses: list[float] = field(default_factory=list)

    def step(self, lr: float) -> float:
        error = self.weight - 3.0
        self.weight -= lr * 2 * error
        self.losses.append(error**2)
        return error**2

def rates(n_steps):
    for step in range(n_steps):
        yield step, 0.25

model = Model()
"""
SUBMIT = """%%lakeshore submit
def train(n_steps):
    for step, lr in rates(n_steps):
        yield model.step(lr)
    return model.weight
job = train(2)
"""
LOOP = """
for step, lr in rates(6):
    reached(step, 3)
    loss: float = model.step(lr)
"""


def test_a_submitted_function_streams_and_returns(kernel):
    k = kernel()
    k.ok(MODEL, SUBMIT, "from lakeshore import SyncQueue\nq = SyncQueue('default')")
    assert k.ok("q.result(job, timeout=60), list(q.stream(job))") == "(2.25, [9.0, 2.25])"


def test_a_cell_resumes_after_a_crash(kernel):
    k = kernel(**ALWAYS)
    same_as_plain(k, MODEL, LOOP, "model, loss")
    assert times_run(k, 0) == 1


def test_a_durable_kernel_recovers_its_variables(notebook):
    nb = notebook()
    nb.ok(MODEL, "schedule = rates(3)\nmodel.step(next(schedule)[1])")
    nb.kill()
    assert nb.ok("model.step(0.25), isinstance(model, Model), next(schedule)") == "(2.25, True, (1, 0.25))"

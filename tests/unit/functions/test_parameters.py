"""A subclass of PyTorch's `Parameter` keeps its class in the arguments and results of function jobs."""

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.pools.items import read_ahead

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


class NoDecay(torch.nn.Parameter):
    pass


class Scaled(torch.nn.Parameter):
    def __new__(cls, data, *, scale):
        self = torch.Tensor._make_subclass(cls, data * scale, False)
        self.scale = scale
        return self


class WithState(torch.nn.Parameter):
    def __getstate__(self):
        return {"stored": self.bits}

    def __setstate__(self, state):
        self.bits = state["stored"]


@pytest.mark.parametrize(("length", "device"), [(3, "cpu"), (300_000, "cpu"), (3, "meta")])
def test_a_subclass_survives_both_directions(length, device):
    model = torch.nn.Module()
    model.bias = model.tied = NoDecay(torch.ones(length, device=device))
    model.weight = Scaled(torch.ones(length), scale=2)
    model.weight.owner = model
    model.packed = WithState(torch.ones(2))
    model.packed.bits = 4
    with Dispatch(":memory:") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        id = q.submit(thunk(lambda model: (isinstance(model.bias, NoDecay), model), model))
        run_worker(q, once=True)
        had_class, copy = q.result(id, timeout=0)
    assert had_class
    assert [type(each) for each in copy.parameters()] == [NoDecay, Scaled, WithState]
    assert copy.bias is copy.tied
    assert (copy.bias.is_leaf, copy.bias.requires_grad, copy.bias.device.type) == (True, True, device)
    assert copy.weight.equal(model.weight)
    assert (copy.weight.scale, copy.weight.owner, copy.weight.requires_grad) == (2, copy, False)
    assert copy.packed.bits == 4


def test_an_item_that_a_generator_reuses_keeps_its_class():
    parameter = NoDecay(torch.zeros(1), requires_grad=False)
    [calls] = read_ahead([(parameter.fill_(n) for n in range(2))], None)
    assert [(type(item), item.item()) for [item] in calls] == [(NoDecay, 0), (NoDecay, 1)]

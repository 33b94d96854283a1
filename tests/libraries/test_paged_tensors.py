"""The state of a paged optimizer is only marked as paged while it is in managed memory."""

import sys
import types

import pytest
from support.round_trips import Trip

torch = pytest.importorskip("torch")

SETUP = """
from bitsandbytes.functional import get_paged
import torch
state = {'m': get_paged(2, 3, dtype=torch.uint8, device=torch.device('cuda', 0)).fill_(5)}
held_ = state['m']
del get_paged
"""


@pytest.fixture
def library(monkeypatch):
    """Stand in for `bitsandbytes.functional`, whose managed memory needs a GPU."""
    module = types.ModuleType("bitsandbytes.functional")
    module.buffers, module.has_gpu = [], True

    def get_paged(*shape, dtype, device):
        if not module.has_gpu:
            raise RuntimeError("cget_managed_ptr is not available in the CPU-only version")
        module.buffers.append(torch.empty(shape, dtype=dtype))
        tensor = torch.frombuffer(module.buffers[-1].numpy(), dtype=dtype).view(shape)
        tensor.is_paged, tensor.page_deviceid = True, device.index
        return tensor

    module.get_paged = get_paged
    module.is_managed = lambda tensor: tensor.data_ptr() in [each.data_ptr() for each in module.buffers]
    monkeypatch.setitem(sys.modules, "bitsandbytes", types.ModuleType("bitsandbytes"))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


def test_a_paged_tensor_is_allocated_again_and_its_changes_return(library):
    cell = """
    from bitsandbytes.functional import is_managed
    assert state['m'].is_paged and is_managed(state['m'])
    state['m'].add_(1)
    del is_managed
    """
    names = Trip(SETUP, cell).names
    assert names["held_"] is names["state"]["m"]
    assert names["held_"].tolist() == [[6] * 3] * 2
    assert names["held_"].is_paged and library.is_managed(names["held_"])


@pytest.mark.long
def test_a_machine_without_a_gpu_keeps_the_values_for_the_next_one(library):
    switch = "__import__('sys').modules['bitsandbytes.functional'].has_gpu"
    cell = f"assert not state['m'].is_paged; state['m'].add_(1); {switch} = True"
    held = Trip(f"{SETUP}{switch} = False", cell).names["held_"]
    assert held.tolist() == [[6] * 3] * 2
    assert held.is_paged and library.is_managed(held)

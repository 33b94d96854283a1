"""The check that `connect` makes, with the real PyTorch and JAX."""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from lakeshore.agent import serve


def test_both_frameworks_are_reported_if_they_see_no_gpu():
    if not (find_spec("torch") and find_spec("jax")):
        pytest.skip("PyTorch or JAX is not installed")
    variables = os.environ | {"CUDA_VISIBLE_DEVICES": "", "JAX_PLATFORMS": "cpu"}
    torch, jax = serve.framework_problems(Path(sys.executable), variables, "~/env")
    assert torch.startswith("PyTorch") and jax.startswith("JAX")
    assert all("does not see the GPU" in note and "~/env" in note for note in (torch, jax))

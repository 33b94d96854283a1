"""Kernels in which the libraries of a machine learning researcher are imported.

`python3 tasks.py test all` installs them. The imports are slow, so the tests of a file share a kernel.
"""

import importlib.util

import pytest
from support.projects import project

LIBRARIES = "torch, transformers, accelerate, datasets, peft, lightning, keras, jax, polars, duckdb"


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    missing = [name for name in LIBRARIES.split(", ") if importlib.util.find_spec(name) is None]
    if missing:
        pytest.skip(f"needs {', '.join(missing)}, which `python3 tasks.py test all` installs")
    with project(tmp_path_factory.mktemp("libraries")) as start:
        kernel = start(KERAS_BACKEND="jax", HF_HUB_OFFLINE="1")
        kernel.ok(f"import {LIBRARIES}")
        yield kernel

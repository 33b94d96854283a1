"""A restored kernel imports the user's modules as they were."""

import importlib
import sys

import pytest

from lakeshore.functions.project.module_origins import source_of
from lakeshore.shipping.job_imports import importing_saved


@pytest.mark.parametrize("name", ["saved_module.py", "__init__.py"])
@pytest.mark.parametrize("now", [b"X = 1", b"X = 2", None])
def test_the_saved_source_is_imported(name, now, tmp_path):
    file = tmp_path / name
    if now:
        file.write_bytes(now)
    with importing_saved({"saved_module": (str(file), b"X = 1")}):
        module = importlib.import_module("saved_module")
    assert sys.modules.pop("saved_module") is module
    assert module.X == 1
    assert module.__file__ == str(file)
    assert hasattr(module, "__path__") == (name == "__init__.py")
    file.write_bytes(b"X = 3")
    assert source_of(module) == (b"X = 3" if now == b"X = 1" else b"X = 1")

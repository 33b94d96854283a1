"""The modules and markers of the test libraries keep their identity in another process."""

import importlib.util
import os

import pytest
from support.library_objects import check

SOME = "attrs pydantic numpy pandas polars torch.utils.deterministic omegaconf sqlalchemy.orm optuna"
OTHERS = """
accelerate astropy.units bokeh.plotting cvxpy datasets duckdb flax.linen gymnasium h5py keras lightning
matplotlib.pyplot mlflow openai peft shapely sklearn.ensemble statsmodels.api transformers
"""
NO_MARKERS = ("PyTreeRegistry", "_NON_SCRIPTABLE_REMOTE_MODULE_MODULE")
"""An object with compiled state, and a module whose source PyTorch generates in each process."""


@pytest.mark.variants("some")
@pytest.mark.parametrize("modules", [SOME.split(), OTHERS.split()], ids=["some", "others"])
def test_they_are_the_same_in_another_process(modules):
    if missing := [name for name in modules if importlib.util.find_spec(name.partition(".")[0]) is None]:
        pytest.skip(f"needs {', '.join(missing)}, which `python3 tasks.py test all` installs")
    wrong, n_checked = check(modules, env=os.environ | {"KERAS_BACKEND": "jax"})
    assert [each for each in wrong if not any(name in each for name in NO_MARKERS)] == []
    assert n_checked > 5000

"""Let nbval run a tutorial on the durable kernel if it asks for that, and skip one that lacks PyTorch."""

import importlib.util

import pytest

from lakeshore.notebook.render.panel import BLANK


def pytest_collection_modifyitems(items):
    """Skip the tutorial on ranks in an environment without PyTorch."""
    if importlib.util.find_spec("torch") is None:
        for item in items:
            if item.path.name == "15_ranks.ipynb":
                item.add_marker(pytest.mark.skip("needs torch, which `python3 tasks.py test all` installs"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    """Start the notebook's own kernel, even with ``--nbval-current-env``. It is of this environment too."""
    # A tutorial that was saved in JupyterLab has a blank output beside each panel, and nbval gets none.
    item.cell.outputs = [output for output in item.cell.outputs if output.get("data") != BLANK]
    with pytest.MonkeyPatch.context() as patch:
        if item.parent.nb.metadata.kernelspec.name == "lakeshore":
            patch.setattr(item.config.option, "nbval_current_env", False)
        return (yield)

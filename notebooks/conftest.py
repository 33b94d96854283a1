"""Let nbval run a tutorial on the durable kernel if it asks for that, even with ``--nbval-current-env``."""

import pytest

from lakeshore.notebook.render.panel import BLANK


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    """Start the notebook's own kernel. Its kernelspec belongs to the current environment too."""
    # A tutorial that was saved in JupyterLab has a blank output beside each panel, and nbval gets none.
    item.cell.outputs = [output for output in item.cell.outputs if output.get("data") != BLANK]
    with pytest.MonkeyPatch.context() as patch:
        if item.parent.nb.metadata.kernelspec.name == "lakeshore":
            patch.setattr(item.config.option, "nbval_current_env", False)
        return (yield)

"""The kind of notebook in which Bokeh shows its figures."""

from typing import Any

from lakeshore.cells.settings.base import SETTINGS, Setting


def _put_notebook(module: Any, kind: str | None) -> None:
    if kind is not None:
        module.curstate().output_notebook(kind)


SETTINGS.add("bokeh.io.state", Setting("Bokeh's output", lambda m: m.curstate().notebook_type, _put_notebook))

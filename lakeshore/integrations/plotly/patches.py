"""Patch Plotly to display a job's figures, in a process where it would open a browser or draw nothing."""

from __future__ import annotations

from types import ModuleType
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches
from lakeshore.worker import output
from lakeshore.worker.patches.install import IN_FUNCTIONS
from lakeshore.worker.patches.wrappers import Function, around

_METHODS: Final = ("_build_mime_bundle", "_perform_external_rendering")


def patch(patches: Patches, module: ModuleType) -> None:
    """Give jobs the renderer that Plotly chooses in Jupyter."""

    def render(original: Function, self: Any, figure: Any, renderers_string: Any = None, **more: Any) -> Any:
        chosen = renderers_string or self.default or "browser"
        if chosen == "browser" and output.sink() is not None:
            renderers_string = "plotly_mimetype"
        return original(self, figure, renderers_string, **more)

    for name in _METHODS:
        patches.add(lambda: type(module.renderers), name, around(render))


_PRIVATE = [f"plotly.io._renderers:renderers.{name}" for name in _METHODS]
IN_FUNCTIONS.add("plotly.io._renderers", patch, Needs("display Plotly's figures in a job's log", _PRIVATE))

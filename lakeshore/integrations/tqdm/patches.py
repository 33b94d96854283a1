"""Patch `tqdm.notebook` to draw text progress bars in a job, or to report its widgets in a notebook job."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from lakeshore.base.patching import Patches, tolerating
from lakeshore.worker import output
from lakeshore.worker.patches.install import IN_CELLS, IN_FUNCTIONS, IN_KERNELS
from lakeshore.worker.patches.wrappers import Function, around

_UP = "\x1b[A"
"""What tqdm prints after a bar, once for each bar around it."""


def patch(patches: Patches, module: ModuleType) -> None:
    """Make a job's bars write to stderr, because a job has no cell in which to display a widget."""
    kind: Any = getattr(module, "tqdm_notebook", None)

    def make(original: Function, self: Any, /, *args: Any, **kwargs: Any) -> None:
        if output.sink() is None:
            original(self, *args, **kwargs)
            return
        kwargs.pop("display", None)
        plain: Any = super(kind, self)
        for name in ("status_printer", "display", "clear", "reset", "close"):
            if hasattr(plain, name):  # some of these methods are undocumented
                setattr(self, name, getattr(plain, name))
        self.disp = lambda *_, **__: None  # it would set the widget's colours
        plain.__init__(*args, **kwargs)

    patches.add(lambda: kind, "__init__", around(make))


def patch_widget(patches: Patches, module: ModuleType) -> None:
    """Report each update of a widget as the text that the bar would draw in a terminal."""

    def display(original: Function, self: Any, /, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        observer = output.observer()
        if observer is not None:
            with tolerating("record the progress bars of tqdm"):
                text = self.format_meter(**{**self.format_dict, "bar_format": None, "ncols": None})
                observer.observe(f"{text}{_UP * abs(self.pos)}\n")

    patches.add(lambda: getattr(module, "tqdm_notebook", None), "display", around(display))


IN_FUNCTIONS.add("tqdm.notebook", patch)
IN_CELLS.add("tqdm.notebook", patch)
IN_KERNELS.add("tqdm.notebook", patch_widget)

"""Display the figures of matplotlib in a worker, which has no screen."""

import importlib
import io
import os
from typing import Any, Final

from lakeshore.worker.display import PLOTTING, Plotting

INLINE_BACKEND: Final = "module://matplotlib_inline.backend_inline"
_INLINE_BACKENDS: Final = ("inline", INLINE_BACKEND, "module://ipykernel.pylab.backend_inline")
_ADVICE: Final = (
    "Figures are displayed in the job's log automatically, so do not return them. To save one as a file, "
    "call fig.savefig(run.write('fig.png')) and return 'fig.png'"
)


def _to_png(figure: Any) -> bytes:
    target = io.BytesIO()
    figure.savefig(target, format="png", bbox_inches="tight")
    return target.getvalue()


def _default_to_agg() -> None:
    """Keep matplotlib from opening windows, unless the user has chosen a backend other than a notebook's."""
    if (os.environ.get("MPLBACKEND") or "inline") in _INLINE_BACKENDS:
        os.environ["MPLBACKEND"] = "agg"


def _draw_inline() -> None:
    os.environ["MPLBACKEND"] = INLINE_BACKEND


def _add_printers() -> None:
    importlib.import_module("matplotlib_inline.backend_inline")


_PLOTTING = Plotting(_to_png, _default_to_agg, _draw_inline, _add_printers, _ADVICE)
PLOTTING.add("matplotlib.figure:Figure", _PLOTTING)

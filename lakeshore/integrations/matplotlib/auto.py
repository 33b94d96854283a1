"""Keep cells in the kernel after a magic such as ``%matplotlib widget``, whose figures a job cannot show."""

import sys
from typing import Final

from lakeshore.analysis.modules import namespace_of
from lakeshore.cell_jobs.auto.needs import KERNEL_NEEDS

_LIVE_BACKENDS: Final = ("widget", "ipympl", "notebook", "nbagg", "qt", "tk", "gtk", "wx", "macosx")


def _live_figures() -> str | None:
    settings = namespace_of(sys.modules.get("matplotlib")).get("rcParams")
    if not isinstance(settings, dict):
        return None
    backend = dict.get(settings, "backend")  # the usual lookup would select a backend
    is_live = isinstance(backend, str) and any(name in backend.lower() for name in _LIVE_BACKENDS)
    return "draws interactive figures" if is_live else None


KERNEL_NEEDS.add("matplotlib", _live_figures)

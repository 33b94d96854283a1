"""Let snapshots enter a function behind `hydra.main`, and keep its output directory when it resumes.

The directory is named after the time: https://hydra.cc/docs/configure_hydra/workdir/
"""

from __future__ import annotations

import contextlib
import datetime
import importlib
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import replaced
from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers
from lakeshore.cells.resume.frameworks.training import do_nothing
from lakeshore.cells.resume.obstacles import require

_MODULE: Final = "hydra.core.utils"
_NEEDS: Final = Needs(
    "save a function behind `hydra.main`",
    [f"{_MODULE}:{name}" for name in ("datetime.now", "configure_log", "_save_config")],
)


@contextlib.contextmanager
def _repeatable(started_at: float, is_repeated: bool) -> Iterator[None]:
    """Stop Hydra's clock. A later attempt has the log handlers and the files of the first one already."""

    class Stopped(datetime.datetime):
        @classmethod
        def now(cls, tz: datetime.tzinfo | None = None) -> Any:
            return datetime.datetime.fromtimestamp(started_at, tz)

    module = importlib.import_module(_MODULE)
    require("hydra", _NEEDS)
    with contextlib.ExitStack() as stack:
        stack.enter_context(replaced(module, datetime=Stopped))
        if is_repeated:
            stack.enter_context(replaced(module, configure_log=do_nothing, _save_config=do_nothing))
            stack.enter_context(
                replaced(importlib.import_module("hydra._internal.hydra"), configure_log=do_nothing)
            )
        yield


WRAPPERS.add("hydra", Wrappers(repeatable=_repeatable))

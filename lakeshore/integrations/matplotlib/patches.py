"""Patch matplotlib to give each job its own figures, and to display them in the job's log."""

from __future__ import annotations

import importlib
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, NoReturn

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches
from lakeshore.worker import output
from lakeshore.worker.display import bundle
from lakeshore.worker.patches.install import IN_FUNCTIONS


class Figures:
    """The open figures of one job, indexed by number as in pyplot."""

    def __init__(self, sink: output.Sink) -> None:
        self._sink = sink
        self.managers: OrderedDict[Any, Any] = OrderedDict()
        self.seen: set[int] = set()

    def show_all(self) -> None:
        """Display and close all figures, as a notebook does."""
        while self.managers:
            _, manager = self.managers.popitem(last=False)
            self._sink.display(bundle(manager.canvas.figure))

    def show_unseen(self) -> None:
        """Close all figures when the job function finishes, and display those that are new or changed."""
        while self.managers:
            number, manager = self.managers.popitem(last=False)
            figure = manager.canvas.figure
            if id(figure) in self.seen and not figure.stale:
                continue
            try:
                self._sink.display(bundle(figure))
            except Exception as exc:  # noqa: BLE001 - an implicit display must not fail the job
                error = f"{type(exc).__name__}: {exc}"
                self._sink.write("stderr", f"[lakeshore: could not display figure {number}: {error}]\n")


def _figures_of_job() -> Figures | None:
    sink = output.sink()
    if sink is None:
        return None
    if sink.figures is None:
        sink.figures = Figures(sink)
    return sink.figures  # type: ignore[no-any-return]


def patch(patches: Patches, pyplot: ModuleType) -> None:
    """Give each job its own list of figures, and a backend that displays them in the job's log.

    The process's own figures and backend, which may belong to a notebook, are not affected.
    """
    gcf = sys.modules["matplotlib._pylab_helpers"].Gcf  # pyplot imports it
    backend = _backend()

    def replace(choose: Callable[[], Any]) -> Callable[[], Any]:
        return lambda: choose() if output.sink() is None else backend

    patches.add(lambda: gcf, "figs", _FigureList)
    patches.add(lambda: pyplot, "_get_backend_mod", replace)


class _FigureList:
    """Replaces pyplot's global figure list. Jobs see their own list, and other code sees the original."""

    def __init__(self, others: OrderedDict[Any, Any]) -> None:
        self._others = others

    def _current(self) -> OrderedDict[Any, Any]:
        figures = _figures_of_job()
        return self._others if figures is None else figures.managers

    def __getitem__(self, number: Any) -> Any:
        return self._current()[number]

    def __setitem__(self, number: Any, manager: Any) -> None:
        self._current()[number] = manager

    def __delitem__(self, number: Any) -> None:
        del self._current()[number]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._current())

    def __len__(self) -> int:
        return len(self._current())

    def __contains__(self, number: object) -> bool:
        return number in self._current()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._current(), name)


def _backend() -> type:
    """Create the matplotlib backend for jobs: Agg, with a `show` that writes to the job's log."""
    bases: Any = importlib.import_module("matplotlib.backend_bases")
    agg: Any = importlib.import_module("matplotlib.backends.backend_agg")

    class Manager(bases.FigureManagerBase):  # type: ignore[misc]
        def show(self) -> None:
            sink = output.sink()
            if sink is not None:
                sink.display(bundle(self.canvas.figure))

    class Canvas(agg.FigureCanvasAgg):  # type: ignore[misc]
        manager_class = Manager

        def __reduce__(self) -> NoReturn:
            raise TypeError("the canvas of a job's figure cannot be sent to another process")

        def print_figure(self, filename: Any, *args: Any, **kwargs: Any) -> Any:
            printed = super().print_figure(filename, *args, **kwargs)
            figures = _figures_of_job()
            if figures is not None and hasattr(filename, "write"):  # a display renders to a buffer
                figures.seen.add(id(self.figure))
                self.figure.stale = False
            return printed

    class Backend:
        FigureCanvas = Canvas
        FigureManager = Manager
        required_interactive_framework = None
        mainloop = None

        @staticmethod
        def new_figure_manager(num: Any, *args: Any, FigureClass: Any = None, **kwargs: Any) -> Any:
            make = FigureClass or importlib.import_module("matplotlib.figure").Figure
            return Canvas.new_manager(make(*args, **kwargs), num)

        @staticmethod
        def new_figure_manager_given_figure(num: Any, figure: Any) -> Any:
            return Canvas.new_manager(figure, num)

        @staticmethod
        def draw_if_interactive() -> None:
            """Do nothing, because figures are only drawn when they are displayed."""

        @staticmethod
        def show(*args: Any, **kwargs: Any) -> None:
            figures = _figures_of_job()
            if figures is not None:
                figures.show_all()

    return Backend


_PRIVATE = ["matplotlib.pyplot:_get_backend_mod", "matplotlib._pylab_helpers:Gcf.figs"]
IN_FUNCTIONS.add("matplotlib.pyplot", patch, Needs("display figures in a job's log", _PRIVATE))

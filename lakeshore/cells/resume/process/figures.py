"""Restore pyplot's open figures, which a cell may draw into without having a variable for them."""

from __future__ import annotations

import importlib
from typing import Any, NamedTuple

from lakeshore.cells.resume.aspects import Aspect
from lakeshore.integrations import libraries


class _Open(NamedTuple):
    """An open figure, and its number in pyplot."""

    number: int
    figure: Any


class Figures(Aspect):
    """The open figures, with their numbers and the order in which they were active."""

    def objects(self) -> list[_Open]:
        """Return the open figures. The current one is the last."""
        helpers = libraries.loaded("matplotlib._pylab_helpers")
        if helpers is None:
            return []
        return [_Open(manager.num, manager.canvas.figure) for manager in helpers.Gcf.get_all_fig_managers()]

    def restore(self, objects: list[_Open]) -> None:
        """Give the figures their numbers again. Loading has opened them, in any order."""
        if not objects:
            return
        pyplot = importlib.import_module("matplotlib.pyplot")
        registry = importlib.import_module("matplotlib._pylab_helpers").Gcf
        registry.figs.clear()
        for number, figure in objects:
            # A figure among the cell's inputs was updated in place, and may have lost its manager.
            manager = figure.canvas.manager or pyplot._get_backend_mod().new_figure_manager_given_figure(
                number, figure
            )
            manager.num = number
            registry._set_new_active_manager(manager)
            pyplot.draw_if_interactive()  # the inline backend then shows it at the end of the cell

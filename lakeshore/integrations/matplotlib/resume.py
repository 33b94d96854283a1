"""Restore pyplot's open figures, which a cell may draw into without having a variable for them."""

from __future__ import annotations

import importlib
from typing import Any, NamedTuple

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.resume.aspects import LIBRARY_ASPECTS, Aspect
from lakeshore.cells.resume.features import CLASSES, SUPPORT, Support, Usage
from lakeshore.cells.resume.obstacles import require


class _Open(NamedTuple):
    """An open figure, and its number in pyplot."""

    number: int
    figure: Any


class Figures(Aspect):
    """The open figures, with their numbers and the order in which they were active."""

    SUBJECT = "the open figures"

    def objects(self) -> list[_Open]:
        """Return the open figures. The current one is the last."""
        if libraries.loaded("matplotlib.pyplot") is None:
            return []
        require("matplotlib", Needs("save the open figures", ["matplotlib._pylab_helpers:Gcf"]))
        helpers = libraries.loaded("matplotlib._pylab_helpers")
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


def _open_figures() -> list[Any]:
    helpers = libraries.loaded("matplotlib._pylab_helpers")
    managers = [] if helpers is None else helpers.Gcf.get_all_fig_managers()
    return [manager.canvas.figure for manager in managers]


LIBRARY_ASPECTS.add("matplotlib", Figures)
CLASSES.add("matplotlib:RcParams", Usage.SETTINGS)
SUPPORT.add("matplotlib", Support(managers=["context", "rc_context"], open_objects=_open_figures))

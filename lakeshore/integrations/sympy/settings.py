"""The options of SymPy's printers."""

from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.settings.base import SETTINGS, Setting


def _put_options(printer: Any, options: dict[str, Any]) -> None:
    printer.Printer._global_settings.clear()
    printer.Printer._global_settings.update(options)


SETTINGS.add(
    "sympy.printing.printer",
    Setting("SymPy printing", lambda m: dict(m.Printer._global_settings), _put_options),
    Needs("copy the SymPy printing options", ["sympy.printing.printer:Printer._global_settings"]),
)

"""The blocks of Accelerate that a resumed cell can continue."""

from typing import Final

from lakeshore.cells.resume.features import SUPPORT, Support

_MANAGERS: Final = ("Accelerator.accumulate", "Accelerator.autocast", "Accelerator.no_sync")

SUPPORT.add("accelerate", Support(managers=_MANAGERS))

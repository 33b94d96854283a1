"""Save the display methods that `sympy.init_printing` replaces."""

import sys

from lakeshore.kernel.saving.features import DISPLAY_CLASSES

DISPLAY_CLASSES.add("sympy.printing.defaults", lambda: sys.modules["sympy.printing.defaults"].Printable)

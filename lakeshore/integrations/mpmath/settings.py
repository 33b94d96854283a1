"""The precision of mpmath."""

from lakeshore.cells.settings.base import SETTINGS, Setting

SETTINGS.add(
    "mpmath",
    Setting(
        "mpmath precision", lambda m: m.mp.prec, lambda m, v: setattr(m.mp, "prec", v), affects_results=True
    ),
)

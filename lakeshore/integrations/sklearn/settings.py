"""The configuration of scikit-learn."""

from lakeshore.cells.settings.base import SETTINGS, Setting

_CONFIG = Setting(
    "scikit-learn settings", lambda m: m.get_config(), lambda m, v: m.set_config(**v), affects_results=True
)
SETTINGS.add("sklearn", _CONFIG)

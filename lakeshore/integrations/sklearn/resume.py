"""The block of scikit-learn that a resumed cell can continue."""

from lakeshore.cells.resume.features import SUPPORT, Support

SUPPORT.add("sklearn", Support(managers=["config_context"]))

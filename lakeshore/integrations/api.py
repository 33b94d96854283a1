"""The public names for an integration in another package. CONTRIBUTING.md has a complete example."""

from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.integrations.base import Needs

__all__ = ["REDUCERS", "SETTINGS", "Needs", "Setting"]

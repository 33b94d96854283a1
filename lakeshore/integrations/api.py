"""The public names for an integration in another package. docs/integrations.md has an example."""

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.settings.base import SETTINGS, Setting

__all__ = ["REDUCERS", "SETTINGS", "Needs", "Setting"]

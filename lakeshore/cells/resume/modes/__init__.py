"""Save the state that ``with`` blocks set in a process, and the managers that pickles refuse or get wrong."""

from lakeshore.cells.resume.modes.aspect import Modes

__all__ = ["Modes"]

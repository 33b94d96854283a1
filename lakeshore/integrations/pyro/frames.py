"""Recording the frames of a failed job must not remove the model from a guide."""

from lakeshore.cells.frame_copies import COPIES
from lakeshore.integrations.pyro.functions import GUIDE, reduce_guide

COPIES.add(GUIDE, reduce_guide)

"""The pickle of a distribution omits only generated functions, which are slow to save."""

from lakeshore.cells.pickling.reducers import TRUSTED

TRUSTED.add("scipy.stats:rv_generic", value=True)

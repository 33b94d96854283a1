"""NumPy in the saves of a durable kernel."""

from lakeshore.kernel.saving.features import SINGLETONS

SINGLETONS.add("numpy:ufunc", value=True)

"""NumPy in the saves of a durable kernel."""

from lakeshore.integrations.numpy.objects import reduce_objects
from lakeshore.kernel.saving.features import LEAN_REDUCERS, SINGLETONS

LEAN_REDUCERS.add("numpy:ndarray", reduce_objects)
SINGLETONS.add("numpy:ufunc", value=True)

"""Save the iterators over a `Dataset`, and keep the finished calls of `map` and `filter`."""

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.resume.iterators.counted import count_items
from lakeshore.cells.resume.journal.aspect import SITES
from lakeshore.integrations.datasets import calls

# This is below the transforms of a `Dataset`, which may be random.
count_items("datasets.arrow_dataset", None, "table_iter")
_NEEDS = Needs(
    "keep the finished rows of `map`",
    ["datasets.arrow_dataset:Dataset._map_single", "datasets.utils.py_utils:_write_generator_to_queue"],
    "2.11",
)
SITES.add("datasets.arrow_dataset", calls.patch, _NEEDS)

"""Save the iterators over a `Dataset`."""

from lakeshore.cells.resume.iterators.counted import count_items

# This is below the transforms of a `Dataset`, which may be random.
count_items("datasets.arrow_dataset", None, "table_iter")

"""`%%lakeshore run`: the kernel's side of a cell that runs as a job; `lakeshore.cells` has the worker's."""

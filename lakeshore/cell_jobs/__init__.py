"""Cells as jobs: make `%%lakeshore run` behave like a plain cell, although a worker runs it.

This package is the kernel's side, and `lakeshore.cells` has the worker's. Start with `client`, which submits
one cell and assigns its results. The other packages each add one thing:

- `reuse` finds the cell's earlier job after a restart of the kernel.
- `sweeps` runs the cell once for each value of ``--grid``.
- `held` leaves large variables with the worker until the notebook uses them.
- `returned` brings back the files that a job has written on another machine.
"""

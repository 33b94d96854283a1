"""Resume a submitted call with the snapshots of cells.

The call runs as a cell of two statements, in the namespace of its notebook or script. Unlike a cell under
``run``, it has no objects in common with a notebook, so each snapshot has all of its variables.

============ ========================================================================================
`running`    Runs the two statements, and takes and restores their snapshots.
`stream`     Runs a generator, and stores each of its values once.
`inspection` Finds the local variables in a snapshot, for ``%lakeshore load``.
============ ========================================================================================

`lakeshore.functions.resumable` is the submitter's part, and `lakeshore.worker.reporting.remembered` the
worker's.
"""

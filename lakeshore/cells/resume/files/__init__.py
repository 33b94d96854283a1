"""Files across the attempts of a cell.

The *lost part* is what an attempt ran after its last snapshot. The next attempt runs that part again, so it
should find the files as they were at the snapshot.

1. After a snapshot, `undo_log` records how to undo each change before it happens. It learns of changes from
   `events`, `writers` and `lakeshore.tracking.native`.
2. A resuming job undoes them in `rollback`, unless another process may have written to the same file.
3. What the lost part created is never deleted or hidden, because people keep markers in files. `remains`
   lets the cell create it again, and reacts if the cell uses it, or a file that could not be restored.

An attempt without a snapshot is lost as a whole. In a job, `restart` records its changes, and undoes them.
Whatever is undone goes to `set_aside`.

`contents` connects these, and finds the changes that have no record. `handles` rebuilds the objects that have
a file open, and `records` carries over what is known about the job's inputs and outputs.
"""

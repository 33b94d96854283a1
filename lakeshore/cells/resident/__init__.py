"""Keep a notebook's objects in the worker's process from one cell to the next.

Three rules hold:

1. **The store is the truth.** Live objects are a cache, and any worker can run a cell from the store alone.
   The exception is an object that was not stored. Its loss is reported.
2. **Nobody sees an outdated value**, neither a job nor a plain cell.
3. **Data moves only to where it is used.**

A job's objects are of two kinds:

- *Mirrored* objects exist in both the kernel and the process. The kernel sends all of them with each job, and
  adds the few changes that bring the process's copies up to date (`mirror`).
- *Held* objects are large or cannot be pickled, so the job does not return them (`split_results`). They
  form groups (`lakeshore.wire.held_records`), which stay in the store (`group_parcels`) and in the process
  (`live_groups`). The notebook has placeholders for them (`lakeshore.cell_jobs.held`).

`live_objects` is what the process keeps, and `job_variables` is one job's use of it.
"""

"""A submitted call as one parcel of ``run``. Three rules make its job act like the call in the notebook:

1. **Values.** The function, its arguments and the globals that it uses are one parcel. The calls of a batch
   are packed together, and each job loads the common records, and those of its own arguments.
2. **Code.** The job repeats the notebook's imports, with the sources as submitted and the notebook's changes
   to their data.
3. **Random numbers.** The first job gets the state of every generator. Later jobs and the submitter get
   states that are derived from it.

Add no special case to them. An input that does not fit is refused, or is fixed in `lakeshore.cells`.

The submitter starts in `sending`, and the worker in `job`. `lakeshore.wire.parcel_calls` has the format.
`earlier` reads the calls that releases up to 0.6.0 have stored.
"""

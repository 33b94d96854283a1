"""Run each job of an owner in its own tree, like a job of a sweep. See `lakeshore.shipping.own_folders`.

The owner's *projects* on the worker have only what jobs have left when they ended.

1. The job's files are placed there, just long enough for `tree` to link or copy them with the others.
2. `attempt` gives the job a directory for its tree, which a retry gets again.
3. `workspace` keeps the job from changing, or taking for its own, the large files of other jobs.
4. When the job ends, `attempt` applies its changes to the projects. If it is killed, the next job does that.

`workspace` also stores and reports the job's files, merges the rows that the owner has fetched from a running
job, and follows the files that stay open between jobs.
"""

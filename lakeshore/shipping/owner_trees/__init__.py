"""Run each job of an owner in its own tree, like a job of a sweep. See `lakeshore.shipping.own_folders`.

The owner's *projects* on the worker have only what jobs have left when they ended.

1. The job's files are placed there, just long enough for `listing` to link or copy them with the others.
2. `places` gives the job a directory for its `tree`, which a retry gets again.
3. `links` keeps the job from changing, or taking for its own, the large files that other jobs have too.
4. When the job ends, `leaving` applies its changes to the projects. If it is killed, the next job does that.

`attempt` connects these steps, and `workspace` stores and reports the job's files. `programs` finds the rows
that other processes append, `early_rows` merges those that the owner has fetched from a running job, and
`descriptors` follows the files that stay open between jobs.
"""

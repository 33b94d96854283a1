"""The notebook's side of the variables that stay with a worker. See `lakeshore.cells.resident`.

A variable is a `placeholder` for as long as the notebook lacks its value. That is so for a variable of a held
group, and also for any variable that leads to an object which such a group has changed. No
plain cell can therefore see an outdated value. `statements` fetches what a statement names before it runs,
and any other use of a placeholder fetches its value too.

`variables` records the groups and placeholders, `job_results` adds those of a job, and `download` fetches a
group. `statements` tells a worker what it can free.
"""

"""The statements that a notebook has run, and which of them a job must run again to equal Run All.

1. `observation` watches each statement, with `outlines` for the changes to large objects. `recorder` keeps
   the `records`, which refer to none of the notebook's values.
2. `inferred` supplies the statements that could not be observed one by one, such as those of a job.
3. `order` turns the executions into the notebook: each cell once, and nothing below the swept cell.
4. `flow` follows the swept values through that notebook.
5. `plan` chooses the statements whose results the cell needs and the kernel does not have.

Files, random generators, environment variables and the state of modules are treated like variables. Together,
these are called *resources*.
"""

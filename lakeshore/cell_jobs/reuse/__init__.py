"""Decide whether an earlier job may be used instead of a new one.

No other package makes this decision. `lakeshore.tracking` records facts while code runs, and the front ends
ask this package and report its answer. A job that failed or was cancelled is never reused by itself.

Cells under ``%%lakeshore run``
-------------------------------
1. **Candidates** (`earlier_cells`) are the queue's 20 newest jobs with the cell's tag. The tag covers the
   syntax tree, the working directory and the Python environment (`cell_identity`). A job that has finished
   in this kernel is no candidate, so a cell that is run twice runs twice. For such a repeated cell, only a
   job from which the user has detached is one (`kernel_jobs`).
2. **An unfinished job** is followed if no difference is found. The comparison covers the content of the
   variables, the settings, the user's modules and the files that Python has used.
3. **Any other job** needs the user's agreement, because no record has all of a job's inputs. The question
   names the differences that were found (`lakeshore.cell_jobs.client.attach`).

Tasks of a joblib study
-----------------------
1. **A task's key** (`studies`) is the study's name, the task's digest, and the number of equal tasks so far
   in this call of `Parallel`, because equal tasks may draw random numbers.
2. **The digest** (`studies`) covers the function with its globals, the arguments, the user's modules,
   the versions of packages, the source of editable ones, and the environment variables that strings name.
   A task is never reused if it cannot be hashed, runs text as code, imports by a computed name, uses
   ``__main__`` as a module, or has a writable memory map.
3. **A result under that key** is used if the worker had the caller's values of those environment variables,
   and no file that the task read has changed. A task that read files must also come from the same
   working directory. Otherwise the task runs again.

Files
-----
`stale_files` compares each use of a file that a job has recorded with the present.

- A file that was read or written has changed if its content differs, or else, if it was too large to hash,
  its size or time. So has one that appeared or disappeared. A directory is compared by the names in it,
  apart from those that a running job has added.
- A file that was checked for must still exist, and one that was removed must be absent.
- What an import or a cached function of the user's modules has read is also a possible input of each later
  job that uses the module in that process (`cells.remembered_reads`).

Schedules
---------
A call replaces an unnamed schedule if its arguments, bound values and defaults are equal (`call_identity`).
The code of a named function does not count, so that it can be edited.
"""

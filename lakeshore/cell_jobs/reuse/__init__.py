"""Decide whether an earlier job may be used instead of a new one.

No other package makes this decision. `lakeshore.tracking` records facts while code runs, and the front ends
ask this package and report its answer. A job that failed or was cancelled is never reused by itself.

Cells under ``%%lakeshore run``
-------------------------------
1. **Candidates** (`earlier_cells`) are the queue's 20 newest jobs with the cell's tag. The tag covers the
   syntax tree, the working directory and the Python environment (`cell_identity`). A job that has finished
   in this kernel is no candidate, so a cell that is run twice runs twice. For such a repeated cell, only a
   job from which the user has detached is one (`kernel_jobs`). A job from before the project was moved is
   only named (`moved_cells`).
2. **Each input is the same, changed or unsure.** A job is reused if all are the same, and never if one has
   changed. Otherwise the user is asked, provided that the job is unfinished or ran for ten seconds.
3. **A variable** is the same if its content is. If the content differs, its record decides (`lineage`):

   - It has *changed* if other code, other inputs or other files produced it. So has a variable that the cell
     needs and that only one side has. A variable that the cell merely may read is unsure instead.
   - It was *redrawn* if the same statements produced and changed it from the same inputs (`step`), they drew
     unseeded random numbers or followed the order of a set, and nothing of it came from the clock, the
     network, a program, a job or an unrecorded value. It counts as the same, and the notebook gets the job's
     value back. The data and the files (`read_files`) from which it was drawn must be equal.
   - It is the same if the cell only measures durations from it. A cell that uses the date or the time in
     any other way is unverified once its job has finished (`clock_use`).
   - It is the same if it was loaded from a snapshot of that job, and has not changed since.
   - Any other difference is unsure. So is a difference in which variables share objects.

   A variable of a held group is the same if the group's content and its base are, whether or not a kernel
   has fetched it. A group that changes its base, and a variable that was not stored, count by the version.

4. **The settings** have changed if an environment variable that the notebook set or the code names
   differs, or the version of an imported package, or the source of one of the user's modules that the code
   leads to or the job has used. So they have if a setting differs that affects results. Any other library
   setting is unsure, and so are the set-up code of an unused module (`analysis.module_source`) and another
   state of a seeded generator, unless the job did not use it.
5. **Files** follow the rules below.
6. **A short job of another kernel runs again** (`repeats`) if it left variables only in its process. Unless
   a new job would give later cells other inputs, so does one that may have set up a library under
   ``%lakeshore auto``. While its queue is idle, so does one that ran a command, or that only showed something
   under ``auto``. So does the first job that would restore only a part of such a cell's random draw. If the
   inputs are the same, the new job has the first one's place in the record of rule 3.

Tasks of a joblib study
-----------------------
1. **A task's key** (`studies`) is the study's name, the task's digest, and the number of equal tasks so far
   in this call of `Parallel`, because equal tasks may draw random numbers.
2. **The digest** (`study_identity`) covers the function with its globals, the arguments, the user's modules,
   the versions of packages, the source of editable ones, and the environment variables that strings name.
   A task is never reused if it cannot be hashed, runs text as code, imports by a computed name, uses
   ``__main__`` as a module, or has a writable memory map.
3. **A result under that key** is used if the worker had the caller's values of those environment variables,
   and no file that the task read has changed or is unsure. A task that read files must also come from the
   same working directory. Otherwise the task runs again.
4. **A result of an earlier release** (`earlier_studies`) has a key that covers less. It is used only for a
   task that consists of installed code and plain data, names no file, and has no initializer.

Files
-----
`stale_files` compares each use of a file that a job has recorded with the present.

- A file that was read has changed if its content differs, or else, if it was too large to hash, its size or
  time. So has one that appeared or disappeared. A directory is compared by the names in it, and is only
  unsure while the job runs, since the job may have added them.
- A file that was checked for must still exist, and one that was removed must be absent.
- A directory in which the job has only searched for its own outputs is compared by the pattern's matches.
- What an import or a cached function of the user's modules has read is also a possible input of each later
  job that uses the module in that process (`cells.remembered_reads`).
- An output, which includes an appended file, has changed if it is missing. With other content it is unsure.
- A file that C code or another program may have read is unsure if it differs. So is a directory that was too
  large to observe, if anything below it is newer than the job.
- What cannot be checked is *unverified*, which has the same effect as unsure: the network, other jobs, files
  beyond the limit of `lakeshore.tracking.reads`, and files on another machine.
- On a connected host, the agent checks the files, and the kernel those that it sends (`sent_files`). The
  local counterpart of an output must be the job's version too, unless it has not come back yet.

Schedules
---------
A call replaces an unnamed schedule if its arguments, bound values and defaults are equal (`call_identity`).
The code of a named function does not count, so that it can be edited.
"""

"""The files that a job sees. It runs in the notebook's own directory, under three rules:

1. It reads the recorded sources and configuration as they were submitted, unless a job has written them.
2. Each file that it replaces gets a new inode, with a hard link in the job's own folder. The project has the
   same file, so a log can be watched. The job keeps its version when another job replaces the project's.
3. Of the versions of other jobs, it reads the one that a plain kernel would have: that of the last job that
   was submitted before it. A job of ``run --grid`` or a rerun also lacks the files that the others create.

The `journal` lists what the jobs have written, and a `view` draws the conclusions for one job. `patches` and
`programs` apply them. These four also run in a job's Python programs, whose interpreter may lack lakeshore.
`worker.running.project_view` sets them up for a job. `kept` serves ``fetch`` and ``prune``.
"""

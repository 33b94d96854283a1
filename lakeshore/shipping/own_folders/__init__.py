"""Give each job of a sweep on a host its own version of the directory, which is called the *project* here.

1. The `baseline` keeps the project as it was when the sweep began.
2. Each job runs in a `tree` that is built from it. Small files are copies, and large ones are hard links.
3. `Writes` replaces a link with a copy before the job writes to it.
4. `Sharing` gives it the project's own version of a file in which its code collects results.
5. `publishing` shows the job's files in the project, and `appends` merges its rows with those of other jobs.
6. When the job ends, only its changes are kept. `loading` applies all of them to the project.

`running` connects these steps in a job, and `layout` says where everything is. The notebook downloads
files from the project as it does for any other job. `lakeshore.job_files` serves the user's machine.
"""

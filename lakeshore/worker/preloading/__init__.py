"""An idle child process imports a notebook's large libraries, so that its first job need not wait for them.

Four rules keep a job's result independent of that:

1. The notebook lists the libraries that may be imported ahead of each call, in
   `lakeshore.functions.project.preloads`. The list is empty if the call's code could notice the difference.
   A call that sets a seed always finds those imported whose import draws random numbers.
2. The child imports them with the environment variables and in the directory of the expected job.
3. A job that has other libraries, variables or packages asks for a new process, before any of its code runs.
4. The child exits instead of letting an import reach a GPU.

`plan` says what to import. The worker takes it from the last job, or from a notebook on this machine.
`preloader` is the worker's side, `in_child` that of the child, and `gpu_guard` enforces rule 4.
"""

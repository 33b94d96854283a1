"""The *spare* is an idle process that has imported a notebook's libraries, so that a job need not wait.

::

    worker (`supply`)            spare (`spare`, `plan`)
          | import, start              |
          |--------------------------->|--- fork ---> the job's process    on Linux, where that is safe
          |<---------------------------|      or
          | imported, refused, may fork`- becomes --> the job's process    otherwise; a new spare follows

Each submitted call gets a new process in one of these two ways. `forks` has both sides of the first.

Five rules keep a job's result independent of that:

1. The notebook lists the libraries that may be imported ahead of each call, in
   `lakeshore.functions.project.preloads`. The list is empty if the call's code could notice the difference.
   A call that sets a seed always finds those imported whose import draws random numbers.
2. The spare imports them in the notebook's order, with the variables and the directory of the expected job.
3. A job that has other libraries, variables or packages asks for another process before its code runs.
4. If an import fails or opens a GPU, whose memory may be somebody else's, the spare exits. Its successors
   leave that import to each job.
5. A spare forks only while its imports have left no thread and no open file. The random generators that they
   have seeded from the system get new seeds in each fork.

`plan` says what to import. The worker takes it from its jobs, and from a notebook on this machine.
"""

"""Run one job function in several fresh processes, its *ranks*, as ``torchrun`` runs a script.

::

    Worker process                                 Child processes
    +-------------------------------------+        +------------------------------+
    | slot thread: RankGroup              |        | rank 0: an ordinary job      |
    |   starts the ranks together, and    |        +------------------------------+
    |   stops all if one fails            |<------>| rank 1, 2, ...: they read    |
    | one thread for each rank, with a    |        |   what rank 0 reads, print,  |
    |   RankConversation                  |        |   and store nothing          |
    +-------------------------------------+        +------------------------------+

Each rank is a child of the worker (see `lakeshore.worker.children.process`), and loads the function itself.
Nothing is forked, so it does not matter whether the kernel or the worker has started CUDA.

The ranks meet twice. No rank calls the function before all have loaded it, and rank 0 stores its files and
its result only after the others have exited. A job's files therefore include what any rank has written.

In the worker, `environment` prepares the variables, and `group` supervises the ranks, merges their output
and chooses the outcome. `member` is the part within a rank, which refuses a trainer that ignores the others.
"""

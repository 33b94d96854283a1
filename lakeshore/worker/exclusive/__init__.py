"""Give each job its GPUs to itself, among all workers of a machine that were started with ``--exclusive``.

The workers have no coordinator. Each GPU has four locks instead:

==========  ==============================================================================================
``turn``    Held by the worker that claims the next job for the GPU, so that busy queues alternate.
``wanted``  Held by a job that waits for several GPUs. No worker claims another job for the GPU meanwhile.
``job``     Held for the duration of a job.
``memory``  Held while the processes of a job may have memory on the GPU. It outlasts ``job`` if the
            worker is killed, or keeps a notebook's process.
==========  ==============================================================================================

Only the last two are needed for safety. A deadlock is impossible: ``turn`` is ignored after a few seconds,
``wanted`` is taken in the order of the GPUs' ids, ``job`` is taken for all GPUs or none, and whoever has
``memory`` without ``job`` gives it up on request. The workers of one command also share the lock ``claim``,
so that a job reserves its GPUs before the job behind it is claimed.

`runner` decides when a slot may claim a job, gets the GPUs for that job, and clears them afterwards, with
`leftovers`. `status` has the locks, detects other programs, and informs the plane.
"""

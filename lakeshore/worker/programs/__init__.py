"""End the programs of an attempt that has not succeeded, and no others.

A process group cannot identify them: torchrun gives each rank a session of its own, a reused process has the
servers of earlier jobs in its group, and a thread shares its group with the user's kernel. Instead, each
attempt has a *mark*, which its programs inherit as an environment variable. A fork shows only the environment
with which its parent was started, so the attempt also writes the ids of its processes to a *record*.

`lakeshore.worker.patches.install` applies the mark, `attempt` keeps the record, and `ending` finds and ends
the processes. An attempt that starts no program has no record, and no process is examined after a success.
`attempt` also keeps the interrupt of a cell from the programs of a job on a thread.
"""

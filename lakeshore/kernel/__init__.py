"""An ordinary ipykernel that runs as a durable job.

::

    front end <-ZeroMQ-> relay <-ssh-> dock <-socket-> keeper <-ZeroMQ-> ipykernel
                         client/       host/           host/             process/

The *relay* is what a kernelspec starts. The *keeper* is the job: it stores the queued cells and the output,
and replaces the ipykernel's process if that dies. The *dock* connects the two, and accepts cells while no
keeper runs. For a kernel on this machine, the dock is a task of the relay. ``shell/`` has the front end
of ``lakeshore kernel run``.

Four rules hold:

1. The ipykernel has the only namespace. Messages are forwarded, not interpreted.
2. A failure to save never fails a cell. A person's cell waits up to a second for a save, and a shell's
   cell until the save is complete. `saving.cell_session` has the limits for all other cells.
3. After a recovery, the variables are those of one real moment, and whatever is missing is named.
4. A finished cell never runs again unasked.
"""

"""``lakeshore kernel run`` and ``lakeshore kernel interrupt``: a shell as one more front end of a kernel.

The command finds or starts the kernel of a notebook (`choosing`).

It is then an ordinary Jupyter client of a relay (`launch`): the one of the open notebook, or else one
that it starts (`relay`). It sends all of its cells at once (`sources`), so the kernel needs the command only
to show their output (`run`). A command that has lost its relay, or that resumes an earlier command, gets the
missed output from the journal, like a reopened page. It never sends a cell twice.
"""

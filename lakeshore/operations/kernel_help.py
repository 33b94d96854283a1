"""The help of ``lakeshore kernel`` and ``%lakeshore kernel``. `lakeshore.kernel` has the commands."""

from __future__ import annotations

from typing import Final

from lakeshore.operations import connect

ACTIONS: Final = {
    "add": "add a host, or this Python environment, to Jupyter's list of kernels",
    "list": "list the kernels, with their state and their use of the disk",
    "stop": "interrupt a kernel's cells, save its variables, and free its memory and its GPU",
    "keep": "do nothing, since every kernel is kept until you remove it",
    "remove": "delete a kernel with its variables, or take a host off Jupyter's list",
    "output": "show the stored output of a kernel's cells",
    "export": "write a copy of a kernel's notebook that has the stored output",
    "forward": "make a port of this notebook's kernel available on your own machine",
    "fetch": "download files that this notebook's kernel has left on its host",
    "history": "list the earlier states of this notebook's variables, with their cells",
    "restore": "get the variables of an earlier cell, of another kernel, or from before a restart",
}
OPTIONS: Final = connect.HELP | {
    "host": "the host, as you would pass it to ssh; omit it for this machine or its SLURM cluster",
    "name": "the name in Jupyter's list, for a second set of options on one host (default: the host)",
    "idle": "save and end a kernel that has been idle for this long (default: 1h, or 20m on SLURM)",
    "python": "use this interpreter or environment on the host, or 'copy' for a copy of the local "
    "environment (default: the one that --setup selects, or else a copy)",
    "env": "send this environment variable of Jupyter, such as HF_TOKEN, at each start, without storing it; "
    "can be repeated",
    "saves": "keep the saved variables in this directory of the kernel's machine, such as '$SCRATCH'",
    "force": "forget the kernel even if its host cannot be reached",
    "kernel": "the id of a kernel, or the path of its notebook",
    "target": "the id of a kernel, the path of its notebook, or a host",
    "all": "has no effect",
    "undo": "has no effect",
    "paths": "files, directories or patterns, relative to the notebook's directory",
    "state": "the number of a cell in the history, the id of a kernel, the path of its notebook, or the name "
    "of a kept save (default: the variables from before the last restart or change of kernel)",
    "accept_losses": "go on even if that loses something which cannot be brought back",
    "port": "the port on the kernel's host or compute node (default: list the forwarded ports)",
    "last": "show only this many cells",
    "to": "the file to write (default: NOTEBOOK-output.ipynb)",
}

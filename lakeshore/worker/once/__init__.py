"""`run.once`, which keeps a loaded value in this process for later jobs.

Each job has its own copies of the notebook's functions and classes. A checksum therefore recognizes a loader
by its content, and a kept value gets the classes of the job that asks for it. `values` has the
values, and decides when to free them.
"""

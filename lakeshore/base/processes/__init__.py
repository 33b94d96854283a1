"""What lakeshore knows about the processes of this machine.

`identity` tells a process from all others, and whether it still runs. `tree` finds descendants, and the
programs of a job or a kernel. `exemptions` recognizes the processes that are not the user's programs.

Importing `tree` loads psutil, which takes longer than a small job. Workers therefore import it on first use.
"""

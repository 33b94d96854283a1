"""Workers in SLURM allocations.

`allocations` runs in the agent and requests them, `node` runs inside each of them, and `messages` is what the
two exchange. `commands` calls SLURM's programs.
"""

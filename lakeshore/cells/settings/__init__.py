"""The state of a process that travels with a cell: library settings, the environment and logging."""

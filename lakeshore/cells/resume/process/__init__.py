"""The state of a cell's process that is not in its variables."""

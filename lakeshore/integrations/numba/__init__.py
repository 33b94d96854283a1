"""Numba's compiled code has its own copies of globals and its own random generators."""

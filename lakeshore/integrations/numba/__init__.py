"""The integration of Numba."""

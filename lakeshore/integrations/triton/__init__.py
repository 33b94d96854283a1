"""The kernels of Triton are compiled from their source text, and keep locks and compiled code."""

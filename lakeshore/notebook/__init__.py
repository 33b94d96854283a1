"""Notebook support: the `magics`, the live `panels`, and the workers that a kernel starts."""

"""The names through which `lakeshore.notebook.whole` and `ResumingCall` share a whole cell that resumes."""

from typing import Final

STATEMENTS: Final = "_lakeshore_statements"
"""The attribute of a whole cell's function that has its syntax tree and its `__future__` flags."""
RUNNER: Final = "__lakeshore_runner__"
"""The global through which that function runs the tree with snapshots, in place of its compiled code."""

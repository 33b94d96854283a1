"""The user's modules that are loaded only because an earlier cell has used this process."""

left_over: set[str] = set()
"""The names of those that the running job cannot import, and has not used so far.

A job is sent without the modules that it does not need, and the notebook may have changed its directory.
A snapshot omits their data, which a new process could not restore.
"""

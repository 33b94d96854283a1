"""Decide whether an earlier job may be used instead of a new one."""

"""Stored pickles refer to this package."""

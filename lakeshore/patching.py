"""Stored pickles refer to this module."""

from lakeshore.base.patching import _Mark as _Mark

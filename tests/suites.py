"""The named suites of ``tasks.py test SUITE``. Each test belongs to exactly one.

The tests that have the marker ``quick`` are a suite of their own. All others are assigned by their path.
"""

PATHS = {  # the first match counts
    "cells": ("tests/notebook/", "tests/differential/", "tests/unit/cells/", "tests/unit/notebook/"),
    "libraries": ("tests/libraries/",),
    "hosts": ("tests/kernel/", "tests/integration/connect/", "tests/unit/kernel/"),
    "browser": ("tests/browser/",),
    "queue": ("tests/", "notebooks/"),
}
CORE = (
    "tests/released/",
    "tests/repository/",
    "tests/conformance/",
    "tests/browser/test_main_path.py",
    "tests/libraries/test_main_path.py",
    "tests/integration/connect/test_uploads.py",
    "tests/kernel/test_recovery.py",
    "tests/kernel/test_far_files.py",
)
"""The selection from these suites that ``.ci/run fast`` adds to the quick tests."""
NAMES = (*PATHS, "core")


def includes(suite, path):
    """Return whether a suite has the tests of a file, apart from its quick ones."""
    if suite == "core":
        return path.startswith(CORE)
    return suite == next(name for name, starts in PATHS.items() if path.startswith(starts))

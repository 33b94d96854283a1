"""The named suites of ``tasks.py test SUITE``. Each test belongs to exactly one.

The tests that have the marker ``quick`` are a suite of their own. All others are assigned by their path.
"""

PATHS = {  # the first match counts
    "cells": ("tests/notebook/", "tests/differential/", "tests/unit/cells/", "tests/unit/notebook/"),
    "libraries": ("tests/libraries/", "notebooks/15_ranks.ipynb"),
    "hosts": ("tests/kernel/", "tests/integration/connect/", "tests/unit/kernel/"),
    "browser": ("tests/browser/",),
    "versions": ("tests/versions/",),
    "macos": ("tests/platforms/macos/",),
    "windows": ("tests/platforms/windows/",),
    "hub": ("tests/platforms/hub/",),
    "stores": (
        "tests/team/",
        *(
            f"tests/integration/{name}/"
            for name in ("content", "deploy", "postgres", "queues", "server", "sqlite")
        ),
        *(f"tests/integration/{name}/" for name in ("cli", "notebooks", "worker")),
        *(
            f"tests/unit/{name}/"
            for name in ("planes", "planes_http", "planes_postgres", "queues", "server", "wire")
        ),
    ),
    "queue": ("tests/", "notebooks/"),
}
SELECTIONS = {
    # What the README's command runs: the quick tests of the contract, the three ways of use and a tutorial.
    "basic": (
        "tests/versions/test_main_paths.py",
        "tests/conformance/",
        "tests/unit/queues/",
        "tests/unit/functions/",
        "tests/repository/test_docs.py",
        "tests/released/test_store.py",
        "notebooks/00_start.ipynb",
    ),
    # Any file may have quick tests.
    "quick": ("tests/", "notebooks/"),
    # What `.ci/run fast` adds to the quick tests.
    "core": (
        "tests/released/",
        "tests/repository/",
        "tests/conformance/",
        "tests/browser/test_main_path.py",
        "tests/libraries/test_main_path.py",
        "tests/integration/connect/test_uploads.py",
        "tests/kernel/test_recovery.py",
        "tests/kernel/test_far_files.py",
    ),
    # What runs on every Python.
    "smoke": ("tests/versions/test_main_paths.py",),
    # The code that reads bytecode, syntax and frames. Its quick tests also run on the newest Python.
    "language": tuple(
        f"tests/unit/{name}/" for name in ("analysis", "cells", "functions", "kernel", "reuse", "tracking")
    ),
    # The part of `language` that also runs on the Pythons in between.
    "bytecode": (
        "tests/unit/analysis/",
        "tests/unit/cells/resume/test_flow.py",
        "tests/unit/cells/resume/test_saved_iterators.py",
        "tests/unit/functions/test_language.py",
        "tests/unit/functions/test_self_checks.py",
        "tests/unit/tracking/",
    ),
    # What runs with the libraries of tests/oldest.txt.
    "tables": (
        "tests/kernel/test_data_like_plain.py",
        "tests/kernel/test_restored_values.py",
        "tests/notebook/test_changed_data.py",
        "tests/unit/cells/test_panics.py",
        "tests/unit/cells/test_round_trip.py",
        "tests/unit/cells/test_table_views.py",
        "tests/unit/kernel/test_saved_tables.py",
        "tests/unit/wire/test_tables.py",
        "tests/versions/test_tables.py",
        "tests/versions/test_versions.py",
    ),
}
"""Files from several suites, which CI runs for a purpose of their own."""
NAMES = (*PATHS, *SELECTIONS)


def includes(suite, path):
    """Return whether a suite or a selection has the tests of a file."""
    if suite in SELECTIONS:
        return path.startswith(SELECTIONS[suite])
    return suite == next(name for name, starts in PATHS.items() if path.startswith(starts))

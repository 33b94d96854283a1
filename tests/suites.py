"""The named suites of ``tasks.py test SUITE``. Each test belongs to exactly one.

The tests that have the marker ``quick`` are a suite of their own. All others are assigned by their path.
The gate, which each change must pass, consists of the quick tests and the selections ``main`` and ``core``.
"""

PATHS = {  # the first match counts
    "cells": ("tests/notebook/", "tests/differential/", "tests/unit/cells/", "tests/unit/notebook/"),
    "libraries": ("tests/libraries/", "tests/gpu/", "notebooks/15_ranks.ipynb"),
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
MAIN_PATH = (
    "tests/browser/",
    "tests/notebook/",
    "tests/unit/notebook/",
    "tests/unit/cells/resume/",
    "tests/unit/cli/test_submit.py",
    "tests/differential/test_calls.py",
    "tests/differential/test_graphs.py",
    "tests/integration/notebooks/test_notebook_cells.py",
    "tests/integration/worker/test_resumed_calls.py",
    "tests/libraries/test_debug",
    "tests/libraries/test_main_path.py",
    "tests/libraries/test_submit",
    "tests/team/test_resume.py",
)
"""The files of ``submit``, panels, debugging and ``--resume``, except those in `NOT_IN_GATE`."""
CORE = (
    # Crashes and leases.
    "tests/integration/server/test_server_kills.py",
    "tests/integration/server/test_server_outage.py",
    "tests/integration/sqlite/test_sqlite_batches.py",
    "tests/integration/sqlite/test_sqlite_crash.py",
    "tests/integration/worker/test_killed_batches.py",
    "tests/integration/worker/test_worker.py",
    "tests/unit/worker/test_checkpoints.py",
    "tests/unit/worker/test_heartbeat.py",
    "tests/unit/worker/test_preemption.py",
    # What members may do.
    "tests/integration/server/test_server_token.py",
    "tests/team/test_debugging.py",
    "tests/team/test_own_jobs.py",
    "tests/team/test_team.py",
    "tests/unit/server/test_members.py",
    "tests/unit/server/test_server_access.py",
    # Stored samples, documented names and the repository's rules.
    "tests/released/",
    "tests/repository/",
)
"""The gate's other files. The quick tests have a path through ``run``, the kernel, ssh and PostgreSQL."""
NOT_IN_GATE = (
    # Costly runs of whole programs and pages.
    "tests/released/test_program.py",
    "tests/released/test_upgrade.py",
    "tests/repository/test_docs.py",
    # `run`, the durable kernel, hosts and the web page.
    *(f"tests/browser/test_{name}" for name in ("background", "compare", "firefox", "grid", "kernel")),
    *(f"tests/browser/test_{name}" for name in ("page", "reopen", "return", "run", "shell")),
    *(
        f"tests/notebook/test_{name}"
        for name in (
            *("background", "changed_data", "compare", "connect", "devices", "freeing", "gpu_process"),
            *("grid", "held", "inspect.py", "integration_example", "large_containers", "last_sweep"),
            *("library_set_up", "lookups", "moved_project", "new_host_name", "own_modules", "platforms"),
            *("plot_hint", "previous_jobs", "restarted_files", "resume", "reuse_question", "run"),
            *("stopping", "string_hashes", "unloadable", "verified_files"),
        )
    ),
)
"""The exceptions to `MAIN_PATH` and `CORE`. A new file there is in the gate until someone lists it here."""
SELECTIONS = {
    "main": MAIN_PATH,
    "core": CORE,
    "gate": (*MAIN_PATH, *CORE),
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
    if suite in ("main", "core", "gate") and path.startswith(NOT_IN_GATE):
        return False
    if suite in SELECTIONS:
        return path.startswith(SELECTIONS[suite])
    return suite == next(name for name, starts in PATHS.items() if path.startswith(starts))

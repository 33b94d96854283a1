"""The reasons for which a test may run on no Python. Any other reason fails the run."""

LONG_FORM = "part of the long form: set LONG_TESTS=1"
"""The reason in tests/support/long_form.py. `.ci/run long` runs these tests."""
UNCHANGED = "the same as in the ordinary run"
"""The reason with which `.ci/run long` leaves a test to `.ci/run full`."""
ACCEPTED = frozenset(
    {
        LONG_FORM,
        UNCHANGED,
        "needs pandas 2",  # the suite `tables` of the long form has it
        "root may read any directory",  # CI is root, and the workflow runs this test as another user
        "no IPv6 here",  # no installation can add these to a machine
        "this kernel has no routing rules",
        "needs an NVIDIA GPU",  # tests/gpu/README.md explains how to run these by hand
        "Triton is not installed",  # it takes a gigabyte. tests/gpu has its case for a machine with a GPU
    }
)

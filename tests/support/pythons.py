"""The supported versions of Python, and their interpreters on this machine.

Interpreters are looked for in TEST_PYTHONS, as in ``a/bin/python:b/bin/python``, then on the PATH, and then
among pyenv's. CI lists an environment of each version in TEST_PYTHONS.
"""

import functools
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

MINORS = (11, 12, 13, 14, 15)
OTHERS = tuple(minor for minor in MINORS if minor != sys.version_info.minor)
needs_malloc = pytest.mark.skipif(
    bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="a free-threaded build has another allocator"
)


def since(minor):
    """Skip a test of a feature that Python 3.`minor` added."""
    return pytest.mark.skipif(sys.version_info < (3, minor), reason=f"new in Python 3.{minor}")


def mainly_on(*minors):
    """Move a test that is the same on every Python to the long form, except on the oldest and on these."""
    is_repeated = sys.version_info.minor not in (MINORS[0], *minors)
    return pytest.mark.long(is_repeated)


def _candidates(minor):
    yield from filter(None, os.environ.get("TEST_PYTHONS", "").split(os.pathsep))
    yield from filter(None, [shutil.which(f"python3.{minor}")])
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    yield from map(str, pyenv.glob(f"versions/3.{minor}.*/bin/python"))


@functools.cache
def find(minor, imports="venv"):
    """Return the path of a Python 3.`minor` that has these modules, or None."""
    check = f"import sys\nassert sys.version_info[:2] == (3, {minor})\nimport {imports}"
    for program in _candidates(minor):
        if subprocess.run([program, "-I", "-c", check], capture_output=True, timeout=120).returncode == 0:
            return program
    return None


def interpreter(minor, *, has_lakeshore=False):
    """Return the path of a Python 3.`minor`, or skip the test."""
    if minor == sys.version_info.minor:
        return sys.executable
    found = find(minor, "lakeshore" if has_lakeshore else "venv")
    if found is None:
        pytest.skip(f"no other Python: name an environment of 3.{minor} with lakeshore in TEST_PYTHONS")
    return found

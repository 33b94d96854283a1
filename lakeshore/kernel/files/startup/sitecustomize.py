"""Install `lakeshore.kernel.files.guard` in a program that a kernel starts, without importing lakeshore."""

# ruff: noqa: PTH120 - importing `pathlib` would slow down every program

import os
import sys


def _start() -> None:
    own = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != own]
    if hasattr(sys, "addaudithook"):
        from importlib.machinery import SourceFileLoader

        guard = sys.modules["_lakeshore_guard"] = type(sys)("_lakeshore_guard")
        SourceFileLoader(guard.__name__, f"{os.path.dirname(own)}/guard.py").exec_module(guard)
        if guard.VARIABLE in os.environ:
            guard.Guard(os.environ[guard.VARIABLE]).install()
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)  # the environment's own module of this name, which this one hides
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


if __name__ == "sitecustomize":
    _start()

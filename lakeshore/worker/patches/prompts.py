"""Patch `input` and `getpass`, including ipykernel's versions, to raise in a job instead of blocking."""

from __future__ import annotations

import builtins
import functools
import getpass
from typing import Any, Final

from lakeshore.base.patching import Patches, Wrapper
from lakeshore.errors import InputRefused
from lakeshore.worker import output

_KERNEL_INPUTS: Final = (
    ("raw_input", "builtins:input"),
    ("_sys_raw_input", "builtins:input"),
    ("getpass", "getpass:getpass"),
    ("_save_getpass", "getpass:getpass"),
)
"""The attributes in which a kernel keeps the functions that it installs as `input` and `getpass`."""
_DEBUGGER_PROMPTS = ("(Pdb", "ipdb>")


def patch(patches: Patches, kernel: Any) -> None:
    """Make `input` and `getpass` raise in a job. `kernel` is this process's kernel, or None."""
    patches.add(lambda: builtins, "input", lambda found: _RefusedInput(found, "builtins:input"))
    patches.add(lambda: getpass, "getpass", lambda found: _RefusedInput(found, "getpass:getpass"))
    if hasattr(kernel, "raw_input"):
        for name, public_name in _KERNEL_INPUTS:
            patches.add(lambda: kernel, name, functools.partial(_refuse_kernel_input, public_name))


def _refuse_kernel_input(public_name: str, found: Any) -> Any:
    return None if found is None else _RefusedInput(found, public_name)


class _RefusedInput(Wrapper):
    """Wraps a function that prompts the user, and raises if it is called in a job."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if output.sink() is None:
            return self.__wrapped__(*args, **kwargs)
        if args and str(args[0]).startswith(_DEBUGGER_PROMPTS):
            raise InputRefused(
                "a job cannot stop at a breakpoint, because it cannot read interactive input. Run the code "
                "in a plain cell, or raise an exception there in a %%lakeshore run cell and then run %debug."
            )
        prompt = repr(str(args[0])[:60]) if args else ""
        name = self._public_name.partition(":")[2]
        call = f"{name}({prompt})"
        raise InputRefused(
            f"{call} does not work in a job, because jobs cannot read interactive input. Ask for the value "
            "before submitting and pass it as an argument, or read it from the worker's environment."
        )

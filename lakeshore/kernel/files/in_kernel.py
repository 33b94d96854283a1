"""Install the guard in the process of a kernel on a host."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from pathlib import Path
from typing import Any, Final

import pexpect  # type: ignore[import-untyped]

from lakeshore.base.text import some
from lakeshore.kernel.files.writers import leave_mark
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.shipping import kernel_guard
from lakeshore.shipping.configurations import paths_among_words
from lakeshore.shipping.kernel_guard import INDEX, KEEPER, VARIABLE, FileGuard
from lakeshore.shipping.respelled_calls import Spellings, respell
from lakeshore.tracking import accesses
from lakeshore.tracking.startup import sitecustomize

_LONGEST_ERROR: Final = 2000


def guard_files(kernel: Any, options: KernelOptions, keeper: KeeperLink) -> None:
    """Make an ipykernel and its programs ask for the files that they lack."""
    folder = Path(options.folder)
    if options.directory == options.started_in and not (folder / INDEX).exists():  # it runs in place
        return

    def is_exempt() -> bool:
        is_main = threading.current_thread() is threading.main_thread()
        is_completing = is_main and kernel.get_parent("shell").get("msg_type") == "complete_request"
        return is_completing or accesses.is_unobserved() or accesses.is_in_background()

    def after_cell(result: Any) -> None:
        leave_mark(folder, is_running=False)
        error = result and result.error_in_exec
        if isinstance(error, Exception):  # a library may have tried to open a placeholder in C
            with contextlib.suppress(Exception):
                text = str(error)[:_LONGEST_ERROR]
                if "No such file" in text and (names := guard.provide_named(text)):
                    keeper.note(f"{some(names)} has only now been sent to the host. Run the cell again.")

    def renew_spellings(code: str) -> None:
        respell(Spellings(top, guard.say))
        for word in paths_among_words(code):  # this shows a note even if only a C library uses the path
            os.access(word, os.F_OK)

    top = str(Path.cwd()).removesuffix("" if options.directory else options.started_in)
    spawn = pexpect.spawn.__init__

    @functools.wraps(spawn)
    def spawn_with_files(child: Any, command: Any, *args: Any, **kwargs: Any) -> None:
        guard.provide_named("\n".join(map(str, kwargs.get("args", ()))))
        spawn(child, command, *args, **kwargs)

    with contextlib.suppress(OSError):  # a kernel also starts on a full disk
        (folder / KEEPER).unlink(missing_ok=True)
        (folder / KEEPER).symlink_to(keeper.path)
    startup = str(Path(sitecustomize.__file__).parent)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [startup, os.environ.get("PYTHONPATH")]))
    os.environ[sitecustomize.SCRIPT] = kernel_guard.__file__
    os.environ[VARIABLE] = str(folder)
    leave_mark(folder, is_running=False)
    guard = FileGuard(str(folder), is_exempt)
    if options.ignores_case:
        renew_spellings("")  # first, so that the guard wraps the replaced functions
        kernel.shell.events.register("pre_run_cell", lambda info: renew_spellings(info.raw_cell))
    guard.install()
    pexpect.spawn.__init__ = spawn_with_files  # IPython's `!command` raises no audit event
    kernel.shell.events.register("pre_execute", guard.begin_cell)
    kernel.shell.events.register("pre_run_cell", lambda _: leave_mark(folder, is_running=True))
    kernel.shell.events.register("post_run_cell", after_cell)

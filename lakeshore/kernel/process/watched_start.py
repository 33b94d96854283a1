"""Let the keeper see all that a starting process writes, even just before a crash.

ipykernel replaces `sys.stdout` and `sys.stderr` by buffers, and their descriptors by pipes that its own
threads empty. A process that dies takes their content along. Only a start that follows a failed one is
watched, because a program that is started meanwhile keeps writing to the keeper instead of the notebook.
"""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any

from lakeshore.base.patching import replaced
from lakeshore.worker.os_process import print_stack_on_crash


def watch(app: Any, until_ready: contextlib.ExitStack) -> None:
    """Keep the output of an `IPKernelApp` that is not initialized yet on the original descriptors."""
    redirect = app.init_io
    original: Any = sys.stdout
    original.reconfigure(line_buffering=True)
    print_stack_on_crash()

    def init_io() -> None:
        keeper = os.dup(2)
        redirect()
        for descriptor, stream in ((1, sys.stdout), (2, sys.stderr)):
            pipe = os.dup(descriptor)
            until_ready.callback(os.close, pipe)
            until_ready.callback(os.dup2, pipe, descriptor)
            os.dup2(keeper, descriptor)
            until_ready.enter_context(replaced(stream, echo=sys.__stderr__))
        os.close(keeper)

    app.init_io = init_io

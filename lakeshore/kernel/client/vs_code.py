"""What the Jupyter extension of VS Code does differently from other front ends.

It asks a new kernel two questions, and only then names the notebook, in set-up code. Until all of that is
answered, it sends no cell and no interrupt. So the relay answers, and the kernel runs the code later.

It also sends no request to restart or to shut down. Restart, Reload Window and closing the notebook all end
the relay in the same way, and only the next relay can tell which it was.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import os
import re
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.client.identity import Notebook, is_open
from lakeshore.kernel.client.line import Line
from lakeshore.kernel.client.records import KernelRecord, records_of
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Request

_NAMING: Final = re.compile(r"""^\s*__vsc_ipynb_file__\s*=\s*(r?["'].*["'])\s*$""", re.MULTILINE)
_QUESTION: Final = re.compile(
    r"""(try:\s+)? import\ (?P<module>sys|ipywidgets) (?P<alias>\ as\ _VSCODE_\w+)? [;\s]+
    print\( ("(?P<prefix>[\w:-]*)"\ \+\ )? (_VSCODE_)? (?=(?P=module))
    (sys\.executable|ipywidgets\.__version__) \)
    ([;\s]+del\ _VSCODE_\w+)? (\s+except:\s+pass)?""",
    re.VERBOSE,
)
_CONNECTION_FILE: Final = re.compile(r"kernel-v\d.*\.json")
_RESTART_SECONDS: Final = 10.0
"""The longest time from the end of one relay to the creation of the next one's process."""
_HANDOVER_SECONDS: Final = 15.0
"""How long the previous relay may take to leave. VS Code does not wait for that."""


def notebook_of(request: Message) -> str | None:
    """Return the notebook that set-up code names."""
    found = _NAMING.search(request.content["code"])
    with contextlib.suppress(ValueError, SyntaxError, TypeError):
        return os.path.realpath(ast.literal_eval(found[1])) if found else None
    return None


def _answer_to(request: Message, spec: Spec) -> Message | None:
    """Return the output of one of the two questions, or None if the request needs a kernel."""
    question = _QUESTION.fullmatch(request.content["code"].strip())
    if question is None or request.content.get("user_expressions"):
        return None
    if spec.host is not None and not question["alias"]:  # another client may want to know about the host
        return None
    from importlib import metadata

    try:
        value = sys.executable if question["module"] == "sys" else metadata.version("ipywidgets")
    except metadata.PackageNotFoundError:
        if not question["alias"]:
            return None
        value = ""
    return Message.new("iopub", "stream", request, name="stdout", text=f"{question['prefix'] or ''}{value}\n")


def _would_wait(line: Line) -> bool:
    """Return whether further set-up code, such as the user's own, would wait for a cell or for a host."""
    is_busy = line.status is not None and line.status.n_cells > 0
    return is_busy or (line.record.host is not None and not line.has_keeper)


class SetUp:
    """The hidden code that a front end has sent before its first cell."""

    def __init__(self) -> None:
        self._codes: list[str] = []
        self._owed: list[str] = []  # what the present kernel has not been sent

    def take(self, exchange: Waiting, line: Line, *, is_named: bool) -> None:
        """Keep the code of a request, and answer it if it must not wait for a kernel."""
        request = exchange.request
        is_untouched = not is_named and self._owed == self._codes  # other code could change the answers
        self._codes.append(request.content["code"])
        answer = _answer_to(request, line.site.spec) if is_untouched else None
        if answer is not None:
            line.front.send(request.status("busy"), answer)
        if answer is not None or (is_named and (notebook_of(request) or _would_wait(line))):
            self._owed.append(request.content["code"])
            line.front.send(*exchange.success())

    def repeat(self) -> None:
        """Let another kernel get all of the code."""
        self._owed = self._codes.copy()

    def send(self, line: Line) -> None:
        """Send what the kernel must run before its next request."""
        for code in self._owed:
            line.send(Request(Message.new("shell", "execute_request", code=code, silent=True)))
        self._owed = []


def session_of(request: Message, connection_file: str) -> str | None:
    """Return the id that the extension keeps across Restart, and changes whenever it opens a notebook."""
    is_known = _CONNECTION_FILE.fullmatch(Path(connection_file).name)
    return request.read("header").get("session") if is_known else None


class Editor(NamedTuple):
    """An open notebook, with the result of `session_of`."""

    notebook: Notebook
    session: str | None

    def restarts(self, record: KernelRecord) -> bool:
        """Return whether this relay was started to restart a kernel."""
        if self.session is not None:
            return record.connection == self.session
        is_same = (record.parent, record.notebook) == (os.getppid(), self.notebook.path)
        return is_same and psutil.Process().create_time() < record.seen_at + _RESTART_SECONDS

    def _owns(self, record: KernelRecord) -> bool:
        """Compare the code too, since the record only has the ids that the file had when it was opened."""
        return self.notebook.owns(record) or self.notebook._replace(cell_ids=set()).owns(record)

    async def earlier_kernel(self, spec: Spec) -> KernelRecord | None:
        """Return the kernel to restart or to reattach to, as soon as its relay has left."""
        deadline = time.monotonic() + _HANDOVER_SECONDS
        while time.monotonic() < deadline:
            records = records_of(spec)
            meant = next(filter(self.restarts, records), None) or next(filter(self._owns, records), None)
            if meant is None or not is_open(meant):
                return meant
            await asyncio.sleep(0.1)
        # Another window has that kernel, and this one may have had its own.
        return next((each for each in records_of(spec) if self._owns(each) and not is_open(each)), None)

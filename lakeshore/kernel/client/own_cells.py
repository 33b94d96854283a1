"""Cells that only have ``%lakeshore kernel``. The relay runs them, so they work while the kernel is busy."""

from __future__ import annotations

import argparse
import asyncio
import html
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any, Final, NoReturn

from lakeshore.base.hub import address_of, hub_path
from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.errands import errand
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.messages import Message
from lakeshore.kernel.undo.command import command_in

_COMMAND: Final = re.compile(r"%lakeshore\s+(kernel\b.*)")
_PROXIED: Final = re.compile(r"\S*/proxy/\d+/")
_IGNORED: Final = re.compile(r"|#.*|%load_ext\s+lakeshore")


def commands_in(code: str) -> list[str]:
    """Return the lines of the magics in a cell that has nothing else, unless they need the kernel."""
    command = command_in(code)
    if "%lakeshore" not in code or (command is not None and command.is_of_history):
        return []
    lines = [line.strip() for line in code.splitlines()]
    matches = [_COMMAND.fullmatch(line) for line in lines if not _IGNORED.fullmatch(line)]
    return [match[1] for match in matches if match] if all(matches) else []


@dataclass
class OwnCells:
    """Runs the commands for one relay."""

    _front: FrontEnd
    _binding: Callable[[], Binding]
    _switch_to: Callable[[KernelRecord], Awaitable[None]]
    _needs_kernel: bool = False

    async def run(self, lines: list[str], cell: Waiting) -> None:
        """Run the commands of a cell. Answer it, unless they raise an error or need the kernel too."""
        self._needs_kernel = False
        self._front.send(cell.request.status("busy"))
        for line in lines:
            for output in await self._outputs(line, cell):
                content = {name: value for name, value in output.items() if name != "output_type"}
                await self._front.send_slowly(
                    Message.new("iopub", output["output_type"], cell.request, **content)
                )
        if not self._needs_kernel:
            self._front.send(*cell.success())

    async def _outputs(self, line: str, cell: Waiting) -> list[dict[str, Any]]:
        options = await asyncio.to_thread(_parse, line)
        from lakeshore.kernel.client.magic import outputs_of, printed
        from lakeshore.kernel.client.restoring import Restoration

        binding = self._binding()
        if isinstance(options, str):
            return [printed(options)]
        if options.action == "restore":
            restoration = Restoration(binding.line, cell, options.force)
            text = await restoration.run(options.kernel, self._switch_to)
            self._needs_kernel = restoration.has_copied
            return [printed(f"lakeshore: {text}")]
        if options.action == "fetch":
            if binding.files is None:
                return [printed("lakeshore: this kernel's files are already on this machine")]
            await binding.files.fetch(cell, options.paths)
            return []
        if options.action == "forward":
            return [_with_link(text) for text in _forward(binding, options)]
        if options.action == "stop" and options.kernel is None:  # it may be the last cell of a Run All
            binding.line.order("close")
            return [printed("lakeshore: the kernel will be saved and stopped, unless another cell follows")]
        return await errand(self._front, lambda: list(outputs_of(options, binding.record)))


def _forward(binding: Binding, options: argparse.Namespace) -> list[str]:
    if binding.ports is None and not hub_path():
        return ["this kernel's ports are already on this machine"]
    if binding.ports is None:
        port = options.port or "PORT"
        return [f"port {port} of the kernel needs no forwarding, and is at {address_of(port)}"]
    if options.stop:
        binding.ports.stop(options.port)
    elif options.port is not None:
        binding.ports.forward(options.port)
    return binding.ports.describe() or ["no port is forwarded"]


def _with_link(text: str) -> dict[str, Any]:
    """Return a sentence as an output. JupyterLab would not make a link of a path on the hub."""
    from lakeshore.kernel.client.magic import printed

    if not _PROXIED.search(text):
        return printed(f"lakeshore: {text}")
    if find_spec("jupyter_server_proxy") is None:  # the server may have another environment
        text += (
            ". The link needs jupyter-server-proxy, which is missing from this Python environment. If the "
            "link does not work, ask the hub's administrator to install that package for Jupyter"
        )
    markup = _PROXIED.sub(r'<a href="\g<0>" target="_blank" rel="noopener">\g<0></a>', html.escape(text))
    data = {"text/plain": f"lakeshore: {text}", "text/html": f"lakeshore: {markup}"}
    return {"output_type": "display_data", "data": data, "metadata": {}}


def _parse(line: str) -> argparse.Namespace | str:
    """Return the arguments of a magic, or its help. IPython takes a while to import."""
    from IPython.core.error import UsageError

    from lakeshore.magics.commands import parse_line
    from lakeshore.notebook.arguments import HelpWanted

    def evaluate(text: str) -> NoReturn:
        raise NameError(f"%lakeshore kernel does not run in the kernel, so it cannot use {text}")

    try:
        return parse_line(line, None, evaluate)[1]
    except HelpWanted as text:
        return str(text)
    except UsageError as error:
        raise ValueError(str(error)) from None

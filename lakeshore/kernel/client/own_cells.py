"""Cells that only have ``%lakeshore kernel``. The relay runs them, so they work while the kernel is busy."""

from __future__ import annotations

import argparse
import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.errands import errand
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.messages import Message
from lakeshore.kernel.options import KEPT_PREFIX
from lakeshore.text import timestamp

_COMMAND: Final = re.compile(r"%lakeshore\s+(kernel\b.*)")
_IGNORED: Final = re.compile(r"|#.*|%load_ext\s+lakeshore")


def commands_in(code: str) -> list[str]:
    """Return the lines of the magics in a cell that has nothing else."""
    if "%lakeshore" not in code:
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

    async def run(self, lines: list[str], cell: Waiting) -> None:
        """Run the commands of a cell, and answer it unless they raise an error."""
        self._front.send(cell.request.status("busy"))
        for line in lines:
            for output in await self._outputs(line, cell):
                content = {name: value for name, value in output.items() if name != "output_type"}
                await self._front.send_slowly(
                    Message.new("iopub", output["output_type"], cell.request, **content)
                )
        self._front.send(*cell.success())

    async def _outputs(self, line: str, cell: Waiting) -> list[dict[str, Any]]:
        options = await asyncio.to_thread(_parse, line)
        from lakeshore.kernel.client.magic import outputs_of, printed

        binding = self._binding()
        if isinstance(options, str):
            return [printed(options)]
        if options.action == "restore":
            return [printed(f"lakeshore: {await self._restore(options.kernel, cell)}")]
        if options.action == "fetch":
            if binding.files is None:
                return [printed("lakeshore: this kernel's files are already on this machine")]
            await binding.files.fetch(cell, options.paths)
            return []
        if options.action == "stop" and options.kernel is None:  # it may be the last cell of a Run All
            binding.line.order("close")
            return [printed("lakeshore: the kernel will be saved and stopped, unless another cell follows")]
        return await errand(self._front, lambda: list(outputs_of(options, binding.record)))

    async def _restore(self, ref: str | None, cell: Waiting) -> str:
        from lakeshore.kernel.client.commands import find

        binding = self._binding()
        own = binding.record
        if self._front.first_cell() is not cell:
            raise ValueError("other cells are still running. Wait for them or interrupt them, and try again.")
        kept = re.fullmatch(rf"{KEPT_PREFIX}(\d+)", ref or "")
        other = own if ref is None or kept else find(ref)
        if other.id != own.id:
            if other.is_attached:
                raise ValueError(f"kernel {other.id} is in use. Shut it down in its notebook, and try again.")
            if (other.spec, other.host) != (own.spec, own.host):
                raise ValueError(
                    f"kernel {other.id} needs the kernelspec {other.spec}. Change to that first."
                )
            await self._switch_to(other)
            return f"this notebook now uses kernel {other.id}"

        survey = (await errand(self._front, binding.line.site.surveys, own.id))[0]
        is_restart_pending = own.generation > survey.generation and survey.saved_at is not None
        if survey.n_cells and not is_restart_pending:
            raise ValueError("other cells are still running. Wait for them or interrupt them, and try again.")
        has_earlier = survey.has_earlier or is_restart_pending
        if kept or (survey.kept_times and not has_earlier):
            saved_at = int(kept[1]) if kept else survey.kept_times[0]
            if saved_at not in survey.kept_times:
                names = ", ".join(f"{KEPT_PREFIX}{each}" for each in survey.kept_times)
                raise ValueError(f"this kernel has no save {ref}. Its kept saves are: {names or 'none'}.")
            binding.line.order("restore", saved_at)
            return (
                f"the next cell gets the variables that were saved at {timestamp(saved_at)}. To undo this, "
                "run `%lakeshore kernel restore`"
            )
        if not has_earlier:
            raise ValueError(
                "this kernel has no variables from before a restart. To use another kernel, pass its id from "
                "`%lakeshore kernel list`."
            )
        binding.line.order("restore")
        return "the next cell gets the earlier variables. To undo this, run the command again"


def _parse(line: str) -> argparse.Namespace | str:
    """Return the arguments of a magic, or its help. IPython takes a while to import."""
    from IPython.core.error import UsageError

    from lakeshore.notebook.arguments import HelpWanted
    from lakeshore.notebook.commands import parse_line

    def evaluate(text: str) -> NoReturn:
        raise NameError(f"%lakeshore kernel does not run in the kernel, so it cannot use {text}")

    try:
        return parse_line(line, None, evaluate)[1]
    except HelpWanted as text:
        return str(text)
    except UsageError as error:
        raise ValueError(str(error)) from None

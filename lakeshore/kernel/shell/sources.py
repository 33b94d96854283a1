"""Turn the arguments of ``kernel run`` into a kernel and its cells. Wrong arguments raise `ValueError`."""

from __future__ import annotations

import codecs
import json
import os
import re
import sys
from importlib.util import decode_source
from pathlib import Path
from typing import Final

from lakeshore.kernel.client import handover
from lakeshore.kernel.client.finding import kernels_of, only_one
from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.records import KernelRecord, all_records
from lakeshore.kernel.shell.run import SentCell, ShellRun

_RANGE: Final = re.compile(r"\s*(?P<first>\d+)\s*(?:(?P<dash>-)\s*(?P<last>\d+)?\s*)?")


def kernel_of(ref: str) -> KernelRecord:
    """Return the kernel with an id, or the one that a notebook has, or would get if it were opened."""
    found = kernels_of(ref)
    if any(ref in (each.id, each.job) for each in found):
        return only_one(found, ref)
    notebook = Notebook.read(os.path.realpath(Path(ref).expanduser()))
    if not Path(notebook.path).is_file():
        raise ValueError(f"there is no notebook {ref!r}, and no kernel with that id.")
    opened = [each for each in all_records() if each.notebook == notebook.path and handover.is_open(each)]
    # An earlier notebook may have had the same path. Tools such as jupytext replace the ids of the cells.
    by_code = notebook._replace(cell_ids=set())
    own = opened or [each for each in found if notebook.owns(each) or by_code.owns(each) or not each.sources]
    if not own:
        earlier = f", or pass {found[0].id} for that of an earlier notebook with this path" if found else ""
        raise ValueError(
            f'{ref!r} has no durable kernel: open it with "Python (lakeshore)" and run a cell{earlier}.'
        )
    return only_one([each for each in own if each.spec == notebook.kernelspec] or own, ref)


def run_of(
    record: KernelRecord, file: str | None, code: str | None, cells: str | None, resume: str | None
) -> ShellRun:
    """Return the run that one of the arguments describes, or else that of the standard input."""
    n_sources = sum(each is not None for each in (file, code, cells, resume))
    if n_sources > 1 or (n_sources == 0 and (sys.stdin is None or sys.stdin.isatty())):
        raise ValueError("expected one of -c CODE, a file, code on the standard input, --cells or --resume.")
    if resume is not None:
        return ShellRun.resumed(record, resume)
    if cells is not None:
        codes = cells_in(record.notebook or "", cells)
    else:
        codes = [code_in(file or "-") if code is None else code]
    chosen = [SentCell(each) for each in codes if each.strip()]
    if not chosen:
        raise ValueError(f"there is no code to run in {'those cells' if cells else 'the input'}.")
    return ShellRun(record, os.urandom(4).hex(), dict(enumerate(chosen)), None)


def code_in(file: str) -> str:
    """Return the code in a file, or in the standard input for ``-``, decoded as Python would."""
    name = "the standard input" if file == "-" else repr(file)
    if file.endswith(".ipynb"):
        raise ValueError(
            f"expected a script, got {name}. To run the kernel's own notebook, pass --cells all."
        )
    try:
        data = sys.stdin.buffer.read() if file == "-" else Path(file).expanduser().read_bytes()
        if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as Windows PowerShell writes it
            data = data.decode("utf-16").encode()
        return decode_source(data)
    except OSError as error:
        raise ValueError(f"cannot read {name} ({error.strerror}).") from None
    except (SyntaxError, UnicodeError, LookupError):
        raise ValueError(
            f"cannot decode {name}. Use UTF-8, or name the encoding in a first line such as "
            "`# coding: latin-1`."
        ) from None


def cells_in(notebook: str, choice: str) -> list[str]:
    """Return the code of the chosen cells. Like JupyterLab and VS Code, this counts all cells from 1."""
    try:
        cells = json.loads(Path(notebook).read_bytes())["cells"]
        codes = ["".join(cell["source"]) if cell["cell_type"] == "code" else "" for cell in cells]
    except (OSError, ValueError, LookupError, TypeError):
        raise ValueError(
            f"cannot read the cells of {notebook!r}. Save the notebook, and try again."
        ) from None
    parts = choice.replace("all", "1-").split(",")
    return [codes[number - 1] for part in parts for number in _numbers(part, len(codes))]


def _numbers(text: str, n_cells: int) -> range:
    if match := _RANGE.fullmatch(text):
        first = int(match["first"])
        last = int(match["last"] or n_cells) if match["dash"] else first
        if 1 <= first <= last <= n_cells:
            return range(first, last + 1)
    raise ValueError(
        f"--cells: expected `all`, or numbers from 1 to {n_cells} as in `3,5-8` or `5-`, got {text!r}."
    )

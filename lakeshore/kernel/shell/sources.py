"""Turn the arguments of ``kernel run`` into a kernel and its cells. Wrong arguments raise `ValueError`."""

from __future__ import annotations

import codecs
import json
import re
import sys
from importlib.util import decode_source
from pathlib import Path
from typing import Final

from lakeshore.kernel.client import handover
from lakeshore.kernel.client.finding import kernels_of, only_one
from lakeshore.kernel.client.records import KernelRecord

_RANGE: Final = re.compile(r"\s*(?P<first>\d+)\s*(?:(?P<dash>-)\s*(?P<last>\d+)?\s*)?")


def kernel_of(ref: str) -> KernelRecord:
    """Return the kernel with an id, or that of a notebook. Of several, the open notebook's is meant."""
    found = kernels_of(ref)
    is_id = any(ref in (each.id, each.job) for each in found)
    if not (is_id or Path(ref).expanduser().is_file()):
        raise ValueError(f"there is no notebook {ref!r}, and no kernel with that id.")
    if not found:
        raise ValueError(
            f'{ref!r} has no durable kernel: open it with the kernel "Python (lakeshore)", and run a cell.'
        )
    if len(found) > 1:
        found = list(filter(handover.is_open, found)) or found
    return only_one(found, ref)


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
    if choice == "all":
        return codes
    return [codes[number - 1] for part in choice.split(",") for number in _numbers(part, len(codes))]


def _numbers(text: str, n_cells: int) -> range:
    if match := _RANGE.fullmatch(text):
        first = int(match["first"])
        last = int(match["last"] or n_cells) if match["dash"] else first
        if 1 <= first <= last <= n_cells:
            return range(first, last + 1)
    raise ValueError(
        f"--cells: expected `all`, or numbers from 1 to {n_cells} as in `3,5-8` or `5-`, got {text!r}."
    )

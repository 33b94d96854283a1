"""Turn the arguments of ``kernel run`` into cells. Wrong arguments raise `ValueError`."""

from __future__ import annotations

import codecs
import json
import re
import sys
from importlib.util import decode_source
from pathlib import Path
from typing import Final

from lakeshore.kernel.cell_reference import saved_cells
from lakeshore.kernel.shell.run import SentCell

_RANGE: Final = re.compile(r"\s*(?P<first>\d+)\s*(?:(?P<dash>-)\s*(?P<last>\d+)?\s*)?")


def check_one_source(*arguments: str | None) -> None:
    """Require one of the arguments that say what to run, or else code on the standard input."""
    n_sources = sum(each is not None for each in arguments)
    if n_sources > 1 or (n_sources == 0 and (sys.stdin is None or sys.stdin.isatty())):
        raise ValueError("expected one of -c CODE, a file, code on the standard input, --cells or --resume.")


def cells_to_run(notebook: str, file: str | None, code: str | None, cells: str | None) -> list[SentCell]:
    """Return the cells that one of the arguments describes, or else that of the standard input."""
    if cells is not None:
        chosen = cells_in(notebook, cells)
    else:
        chosen = [SentCell(code_in(file or "-") if code is None else code)]
    if not any(cell.code.strip() for cell in chosen):
        raise ValueError(f"there is no code to run in {'those cells' if cells else 'the input'}.")
    return chosen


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
        raise ValueError(
            f"cannot read {name} ({error.strerror}). To run code instead of a file, pass -c."
        ) from None
    except (SyntaxError, UnicodeError, LookupError):
        raise ValueError(
            f"cannot decode {name}. Use UTF-8, or name the encoding in a first line such as "
            "`# coding: latin-1`."
        ) from None


def cells_in(notebook: str, choice: str) -> list[SentCell]:
    """Return the chosen cells with code. Like JupyterLab and VS Code, this counts all cells from 1."""
    try:
        cells = json.loads(Path(notebook).read_bytes())["cells"]
        saved = saved_cells(cells)
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        raise ValueError(
            f"cannot read the cells of {notebook!r}. Save the notebook, and try again."
        ) from None
    parts = choice.replace("all", "1-").split(",")
    indexes = [number - 1 for part in parts for number in _numbers(part, len(cells))]
    return [SentCell(*saved[index], position=index + 1) for index in indexes if index in saved]


def _numbers(text: str, n_cells: int) -> range:
    if match := _RANGE.fullmatch(text):
        first = int(match["first"])
        last = int(match["last"] or n_cells) if match["dash"] else first
        if 1 <= first <= last <= n_cells:
            return range(first, last + 1)
    raise ValueError(
        f"--cells: expected `all`, or numbers from 1 to {n_cells} as in `3,5-8` or `5-`, got {text!r}."
    )

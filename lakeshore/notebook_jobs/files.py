"""Collect the files next to a notebook that its code needs, for a worker on another machine."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from lakeshore.functions.capture import LargeCaptureWarning, warn
from lakeshore.text import size

MOST_BYTES: Final = 10 * 1024 * 1024
"""The maximum total size of these files."""
_IMPORT: Final = re.compile(r"^\s*(?:from\s+(\w+)[\w.]*\s+import\b|import\s+([\w., ]+))", re.MULTILINE)
_QUOTED: Final = re.compile(r"""["']([^"'\n]{1,200})["']""")


def beside(folder: Path, texts: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of the files in `folder` that code needs, by their relative paths.

    These are the modules that it imports, the files and directories that it names in quotes, and whatever
    those modules need in turn. If the total exceeds `MOST_BYTES`, the largest are omitted with a warning.
    """
    folder = folder.resolve()
    sizes = {file: file.stat().st_size for file in _needed(folder, texts)}
    contents: dict[str, bytes] = {}
    left = []
    room = MOST_BYTES
    for file in sorted(sizes, key=lambda file: (file.suffix != ".py", sizes[file])):
        room -= sizes[file]
        name = file.relative_to(folder).as_posix()
        if room >= 0:
            contents[name] = file.read_bytes()
        else:
            left.append(f"{name} ({size(sizes[file])})")
    if left:
        more = f" and {len(left) - 3:,} more" if len(left) > 3 else ""
        warn(
            "some files were not sent with the notebook, because the total size is limited to "
            f"{size(MOST_BYTES)}. Files not sent: {', '.join(left[-3:])}{more}. If the worker is on another "
            "machine, copy the files to that machine, and pass their location to the notebook as a "
            "parameter.",
            LargeCaptureWarning,
        )
    return contents


def mentioned(cells: list[str]) -> tuple[list[str], list[str]]:
    """Return the strings and the Python sources in cells. A cell with a magic is only valid line by line."""
    lines = [line.strip() for cell in cells for line in cell.splitlines()]
    texts = [text for cell in cells for text in _QUOTED.findall(cell)]
    texts += [line for line in lines if line.startswith(("%", "!"))]
    return texts, [*cells, *filter(_IMPORT.match, lines)]


def _needed(folder: Path, texts: Iterable[str]) -> set[Path]:
    found: set[Path] = set()
    waiting = list(texts)
    while waiting:
        text = waiting.pop()
        for place in (*_imported(folder, text), *_named(folder, text)):
            for file in [place] if place.is_file() else place.rglob("*"):
                if file.is_file() and file not in found and "__pycache__" not in file.parts:
                    found.add(file)
                    if file.suffix == ".py":
                        waiting.append(file.read_text("utf-8", "replace"))
    return found


def _imported(folder: Path, text: str) -> Iterator[Path]:
    for module, modules in _IMPORT.findall(text):
        for name in (module or modules).split(","):
            top = name.partition(" as ")[0].partition(".")[0].strip()
            yield from (place for place in (folder / f"{top}.py", folder / top) if top and place.exists())


def _named(folder: Path, text: str) -> Iterator[Path]:
    for name in _QUOTED.findall(text):
        try:
            place = (folder / name).resolve()
            is_beside = place.is_relative_to(folder) and place != folder and place.exists()
        except (OSError, ValueError):  # the string is not a valid path
            continue
        if is_beside:
            yield place

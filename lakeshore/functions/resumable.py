"""Prepares a call with the option ``resume`` for its envelope. `lakeshore.cells.resume.calls` runs it."""

from __future__ import annotations

import linecache
import re
from collections import defaultdict
from collections.abc import Callable, Mapping
from types import CodeType
from typing import Any, Final

from lakeshore import settings
from lakeshore.analysis.excerpts import excerpt
from lakeshore.analysis.parsing import imported_names
from lakeshore.analysis.syntax import parsed
from lakeshore.functions.source import Block, known_blocks, label_of, traveling_file
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.wire.resumable import Resume, resuming

_IPYTHON_LINE: Final = re.compile(r"^([ \t]*)([\w, ]+=[ \t]*)?(%+[a-z]|!(?!=)).*", re.MULTILINE)


def with_resume(
    described: Mapping[str, Any],
    fn: Callable[..., Any],
    plane: Plane | None,
    batch: dict[Any, Any],
) -> dict[str, Any]:
    """Return the `fn` of an envelope whose call resumes, given the result of `transport.describe`."""
    pickled = frozenset(Block(*fields) for fields in described.get("sources", ()))
    key = (Resume, pickled)
    if key not in batch:
        batch[key] = _sources(label_of(fn), pickled) if pickled else {}
    store = None if plane is None else capabilities(plane).path
    resume = Resume(
        kind=described["kind"],
        every=settings.snapshot_every(),
        sources=batch[key],
        store=[] if store is None else [str(store)],
    )
    return resuming(described, resume)


def _sources(label: str, pickled: frozenset[Block]) -> dict[str, str]:
    """Return `Resume.sources`, given the lines of the pickled functions.

    To compile a function with save points, a worker also needs its class and the imports of its module.
    """
    by_file = defaultdict[str, set[CodeType]](set)
    for code, block in known_blocks():
        if block._replace(file=traveling_file(block.file, label)) in pickled:
            by_file[block.file].add(code)
    return {traveling_file(file, label): _definitions(file, codes) for file, codes in by_file.items()}


def _definitions(file: str, codes: set[CodeType]) -> str:
    text = "".join(linecache.getlines(file))
    if not parsed(text):  # a cell as it was typed
        text = _IPYTHON_LINE.sub(r"\1pass", text)
    # Python compiles a method call differently if the name is imported, even in a block that is left out.
    imports = "".join(f"\nimport {name}" for name in imported_names(text))
    return excerpt(text, frozenset(codes)) + imports

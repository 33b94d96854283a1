"""The reasons why the jobs of a sweep cannot repeat an earlier statement."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.analysis.cell_names import magic_of
from lakeshore.analysis.syntax import last_name
from lakeshore.base.credentials import is_certain_credential, is_possible_credential
from lakeshore.cell_jobs.client.code import refusal_of
from lakeshore.cell_jobs.reuse.history.records import FILE, Executed
from lakeshore.cell_jobs.reuse.late_effects import UNSEEN
from lakeshore.cell_jobs.reuse.survey import survey

RUN_ALL: Final = "Restart the kernel, run the cells above this one, and start the sweep again."


def refusal(record: Executed, inputs: dict[str, Any], *, repeats_effects: bool) -> str | None:
    """Return why a statement cannot be repeated and what to do, or None if it can.

    `inputs` has the variables that it reads, and that the cell would not send anyway.
    """
    start = f"each job would have to repeat {title_of(record)}, but it"
    variables = ((each.key or name, each.text) for name in inputs for each in survey(inputs[name]).texts)
    if any(is_certain_credential(*each) for each in (*_texts_in(record), *variables)):
        return (
            f"{start} uses what looks like a credential, which would be stored with the job. Set an "
            "environment variable in a separate statement, and read the credential from `os.environ`."
        )
    magics = (magic_of(node) for node in ast.walk(record.tree()) if isinstance(node, ast.Call))
    is_for_kernel = any(map(refusal_of, filter(None, magics)))
    obstacle = record.obstacle or ("only works in the kernel" if is_for_kernel else None)
    if obstacle == UNSEEN:
        return f"{start} {obstacle}. {RUN_ALL}"
    if obstacle is not None:
        return f"{start} {obstacle}. Create the variables that it affects anew, here or in a cell above."
    if record.folder not in (None, str(Path.cwd())):
        return f"{start} ran in the directory {record.folder}. Run it again in the present directory."
    if record.effect is not None and not repeats_effects:
        return f"{start} {record.effect}. To let each job do that, add --repeat-effects."
    return None


def stale_cache(record: Executed, statements: list[Executed], undone: Collection[str]) -> str | None:
    """Return a refusal if a statement would skip its work because of a file with a fixed name."""
    files = sorted(Path(name.removeprefix(FILE)) for name in record.assigns if name.startswith(FILE))
    for file in filter(Path.exists, files if record.looks_for_files else ()):
        if str(file) not in undone and any(_has_fixed_name(each, file) for each in statements):
            return (
                f"{title_of(record)} would find {file.name} in each job, which it has written with the "
                "notebook's value. Put the swept value in the name of that file, or delete the file."
            )
    return None


def _has_fixed_name(record: Executed, file: Path) -> bool:
    return any(Path(str(text)).name == file.name for _, text in _texts_in(record))


def title_of(record: Executed) -> str:
    """Return how a message names a statement, without showing a credential."""
    is_secret = any(is_possible_credential(*each) for each in _texts_in(record))
    return f"line {record.line} of cell {record.count}" if is_secret else record.title


def _texts_in(record: Executed) -> Iterator[tuple[str, object]]:
    """Yield the constants of a statement, also with the names that it gives them."""
    for node in ast.walk(record.tree()):
        match node:
            case ast.Constant(value):
                yield "", value
            case ast.keyword(str(name), ast.Constant(value)):
                yield name, value
            case ast.Assign([target, *_], ast.Constant(value)) | ast.AnnAssign(
                target, _, ast.Constant(value)
            ):
                yield last_name(target), value
            case ast.Dict(keys, values):
                for key, item in zip(keys, values, strict=True):
                    if isinstance(key, ast.Constant) and isinstance(item, ast.Constant):
                        yield str(key.value), item.value

"""Find the kernel that a command names, or start one for its notebook. Wrong arguments raise `ValueError`."""

from __future__ import annotations

import fcntl
import json
import os
import shlex
from collections.abc import Callable
from pathlib import Path

from lakeshore.base import posix
from lakeshore.kernel.client import identity, specs
from lakeshore.kernel.client.finding import kernels_of, only_one
from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.records import KernelRecord, all_records
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.shell.launch import provide_relay
from lakeshore.planes.place import short_id


def path_of(ref: str) -> str:
    """Return the path of a notebook as its kernel records it."""
    return os.path.realpath(Path(ref).expanduser())


def spec_named(name: str) -> Spec:
    """Return the kernelspec of ``--kernel``, whose name may lack its prefix."""
    known = _known_specs()
    spec = known.get(name.lower()) or known.get(specs.name_for(name))
    if spec is None:
        raise ValueError(
            f"--kernel: expected one of lakeshore's kernelspecs ({', '.join(known)}), got {name!r}. To add "
            "one, run `lakeshore kernel add HOST`."
        )
    return spec


def _known_specs() -> dict[str, Spec]:
    return {spec.name: spec for spec in (Spec(), *specs.installed())}


def kernel_of(ref: str, spec: Spec | None = None) -> KernelRecord:
    """Like `existing_kernel`, for a command that has no use for a new one."""
    record = existing_kernel(ref, spec)
    if record is None:
        raise ValueError(
            f"{ref!r} has no durable kernel. To start one, run `lakeshore kernel run {shlex.quote(ref)} "
            f"--cells all`.{_offer(Notebook.read(path_of(ref)))}"
        )
    return record


def existing_kernel(ref: str, spec: Spec | None) -> KernelRecord | None:
    """Return the kernel with an id, or the one that a notebook has, or would get if it were opened."""

    def is_of_spec(record: KernelRecord) -> bool:
        return spec is None or (record.spec, record.host) == (spec.name, spec.host)

    found = kernels_of(ref)
    if any(ref in (each.id, each.job) for each in found):
        record = only_one(found, ref)
        if not is_of_spec(record):
            raise ValueError(
                f"kernel {ref} has the kernelspec {record.spec}. With an id, leave out --kernel."
            )
        return record
    notebook = Notebook.read(path_of(ref))
    if not Path(notebook.path).is_file():
        raise ValueError(f"there is no notebook {ref!r}, and no kernel with that id.")
    # An earlier notebook may have had the same path.
    at_path = [each for each in all_records() if each.notebook == notebook.path and is_of_spec(each)]
    own = (
        list(filter(identity.is_open, at_path))
        or [each for each in found if notebook.owns(each) and is_of_spec(each)]
        or [each for each in at_path if notebook.is_edit_of(each) or not each.sources]
    )
    named = [each for each in own if each.spec == notebook.kernelspec]
    return only_one(named or own, ref) if own else None


def start_kernel(ref: str, spec: Spec | None, note: Callable[[str], None]) -> KernelRecord:
    """Start a kernel for a notebook, unless another command has just done that."""
    notebook = Notebook.read(path_of(ref))
    language = _language_of(ref)
    chosen = spec or _spec_for(notebook, language)
    with (posix.private_folder("relays") / f"{short_id(notebook.path)}.lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if record := existing_kernel(ref, spec):
            return record
        offer = _offer(notebook)
        record = KernelRecord(chosen.name, chosen.host, notebook=notebook.path, inode=notebook.inode)
        identity.note_notebook(record, notebook)
        try:
            provide_relay(record, is_new=True)
        except BaseException:
            record.delete()
            raise
    note(f"starting the new kernel {record.id} for {ref} on {record.host or 'this machine'}.{offer}")
    return record


def _language_of(ref: str) -> str:
    """Return the language of a notebook, or raise `ValueError` if the file is none."""
    try:
        data = Path(path_of(ref)).read_bytes()
        if not data and ref.endswith(".ipynb"):  # as from `touch`, or from New File in VS Code
            return "python"
        document = json.loads(data)
    except OSError as error:
        raise ValueError(f"cannot read {ref!r} ({error.strerror}).") from None
    except ValueError:
        document = None
    match document:
        case {"cells": list(), "metadata": {"kernelspec": {"language": str(language)}}} if language:
            return language
        case {"cells": list()}:
            return "python"
    raise ValueError(
        f"{ref!r} is not a valid notebook. Pass an .ipynb file of format 4 as the first argument."
    )


def _spec_for(notebook: Notebook, language: str) -> Spec:
    """Return the kernelspec that a notebook names. The local one stands in for a plain Python kernel."""
    known = _known_specs()
    name = str(notebook.kernelspec)
    if name in known:
        return known[name]
    if name.startswith(f"{specs.LOCAL}-"):
        raise ValueError(
            f"the notebook names the kernelspec {name}, which is not installed. Add it with `lakeshore "
            f"kernel add HOST`, or pass --kernel {specs.LOCAL} to run the notebook on this machine."
        )
    if "python" not in language.lower():
        raise ValueError(
            f"the notebook's language is {language}, but lakeshore runs Python. To run it as Python, pass "
            f"--kernel {specs.LOCAL}."
        )
    return known[specs.LOCAL]


def _offer(notebook: Notebook) -> str:
    """Return a sentence about a kernel that the user may have meant."""
    other = next(filter(notebook.may_own, all_records()), None)
    if other is None:
        return ""
    return (
        f" To use the earlier kernel of a notebook named {Path(other.notebook or '').name} instead, pass "
        f"{other.id} in place of the path."
    )

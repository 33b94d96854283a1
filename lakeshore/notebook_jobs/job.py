"""`notebook_job`: call a notebook file like a function, with its parameters as arguments."""

from __future__ import annotations

import copy
import json
import os
import shlex
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lakeshore import settings
from lakeshore.base.install import install_command
from lakeshore.errors import TransportError
from lakeshore.functions.options import Options
from lakeshore.functions.thunk import Thunk, thunk
from lakeshore.notebook_jobs import parameters
from lakeshore.notebook_jobs.carried import MACHINE_KEY, carried_files
from lakeshore.notebook_jobs.effect import check_effect
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities, stores_content
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import machine_id
from lakeshore.shipping import standby
from lakeshore.shipping.shipment import Shipment
from lakeshore.shipping.standby import limits_of_calls
from lakeshore.wire import Envelope
from lakeshore.worker.outcome import Document


def runs_here(file: str | os.PathLike[str]) -> bool:
    """Return whether this process is the kernel of a job that runs the notebook `file`."""
    running = settings.running_notebook()
    return running is not None and Path(file).expanduser().resolve() == Path(running).resolve()


def submits_itself(file: str | os.PathLike[str]) -> str:
    """Return the message for a notebook that submits itself from its own job."""
    return f"{Path(file).name} is already running as this job. Submitting it again would loop forever."


def from_text(file: str | os.PathLike[str]) -> str:
    """Return a hint on converting a script or a jupytext file to a notebook."""
    return f"To run it as a notebook, convert it first: jupytext --to ipynb {shlex.quote(str(file))}"


class _NotebookCall(Thunk):
    """A call of a notebook. It includes the notebook's files if other machines may use the plane."""

    __slots__ = ()

    def __init__(self, fn: Notebook, *call: Any) -> None:
        super().__init__(fn, *call)
        check_effect(fn.content, self.kwargs)

    def __envelope__(self, *, plane: Plane | None = None, **options: Any) -> Envelope:
        fn = self.fn
        assert isinstance(fn, Notebook)
        if self.options.ranks:
            raise TransportError(
                f"{fn.__name__} is a whole notebook, which cannot run on several ranks. Submit one of its "
                "functions instead, with `%%lakeshore submit --ranks N`."
            )
        if self.options.resume:
            raise TransportError(
                f"{fn.__name__} is a whole notebook, which cannot resume from snapshots. Submit one of its "
                "functions instead, with `%%lakeshore submit --resume`, or run it in the durable kernel."
            )
        if plane is not None:  # the partial notebook is saved as a checkpoint
            minimal.require(plane, "a notebook job", "checkpoint")
        call = copy.copy(self)
        if plane is not None and host_of(plane).placement() is not None:
            hosted = copy.copy(fn)
            hosted.folder = os.curdir  # the worker enters the job's directory
            call.fn = hosted
            call._cfg = {
                **call._cfg,
                "files": Shipment(Path(fn.folder), [self.kwargs], fn.code(), kind="notebook", plane=plane),
                "origin": {**call._cfg.get("origin", {}), "folder": fn.folder},
            }
        elif plane is not None and capabilities(plane).path is None and not capabilities(plane).in_memory:
            call.fn = fn.with_files(self.kwargs, stores_content=stores_content(plane))
            if standby.is_needed(plane):
                folder = Path(fn.folder)
                limits = limits_of_calls(plane, folder)
                shipment = Shipment(folder, [self.kwargs], fn.code(), kind="notebook", standby=limits)
                call._cfg = {**call._cfg, "standby": shipment}
        envelope = Thunk.__envelope__(call, plane=plane, **options)
        envelope.fn["where"] = str(Path(fn.folder, fn.__name__))
        return envelope


class Notebook:
    """A notebook file as a function of its parameters.

    A call runs all cells in a new kernel, and returns the executed notebook as the bytes of its file.

    Parameters
    ----------
    file : str or Path
        The ``.ipynb`` file. It is read immediately.

    Raises
    ------
    ValueError
        If the file cannot be read, is not a notebook, or is the notebook that this job is running.

    Attributes
    ----------
    content : dict
        The notebook without its outputs.
    host, folder : str
        The location of the file. On that host, the notebook runs in that directory.
    files : dict or None
        The contents of the files that it needs on another host, by relative path. None if none were sent.
    """

    def __init__(self, file: str | os.PathLike[str]) -> None:
        path = Path(file).expanduser().absolute()
        if runs_here(path):
            raise ValueError(submits_itself(path))
        try:
            content = json.loads(path.read_text("utf-8-sig"))
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or "it is not valid JSON"
            fix = f" {from_text(file)}" if isinstance(error, ValueError) and path.suffix != ".ipynb" else ""
            raise ValueError(f"notebook {str(file)!r} cannot be read ({reason}).{fix}") from None
        if not isinstance(content, dict) or "cells" not in content or content.get("nbformat") != 4:
            raise ValueError(f"{str(file)!r} is not in notebook format 4. Open it in JupyterLab and save it.")
        try:
            for cell in content["cells"]:
                cell["source"] = "".join(cell["source"])  # a file may have it as a list of lines
                cell.setdefault("metadata", {})
                if cell["cell_type"] == "code":
                    cell.update(outputs=[], execution_count=None)
            content.setdefault("metadata", {}).pop("widgets", None)  # the state of widgets in the outputs
            self.__signature__ = parameters.signature_of(content)
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(
                f"notebook {str(file)!r} is malformed ({error!r}). Open it in JupyterLab and save it."
            ) from None
        self.content: dict[str, Any] = content
        self.host, self.folder = socket.gethostname(), str(path.parent)
        self.files: dict[str, bytes] | None = None
        self.__name__ = self.__qualname__ = path.name

    thunk_type = _NotebookCall

    def thunk_options(self) -> Options:
        """Return the options for its calls. A notebook is sent by value, like a cell."""
        return Options(name=self.__name__, log=True, transport="pickle")

    def code(self) -> list[str]:
        """Return the source of each code cell."""
        return [cell["source"] for cell in self.content["cells"] if cell["cell_type"] == "code"]

    def with_files(self, given: Mapping[str, Any], *, stores_content: bool = True) -> Notebook:
        """Return a copy that includes the neighboring files that its code or a parameter names."""
        notebook = copy.copy(self)
        notebook.files = carried_files(Path(self.folder), self.code(), given, stores_content=stores_content)
        metadata = {**self.content["metadata"], MACHINE_KEY: machine_id()}
        notebook.content = {**self.content, "metadata": metadata}
        return notebook

    async def __call__(self, /, **given: Any) -> Document:
        """Run the cells. This only works within a job."""
        try:
            from lakeshore.notebook_jobs.run import run_notebook
        except ModuleNotFoundError as error:  # only a worker needs nbclient
            command = install_command("notebook-jobs")
            raise ModuleNotFoundError(
                f"running a notebook requires {error.name} on the worker. Install it there: {command}"
            ) from None
        return await run_notebook(self, given)


def notebook_job(file: str | os.PathLike[str], /, **parameters: Any) -> Thunk:
    """Return a call that runs a whole notebook with these parameters. Submit it like any `thunk`.

    The parameters are the names that the cells tagged ``parameters`` assign. The result is the executed
    notebook, as the bytes of its file. `SyncQueue.notebook` saves it, even while the job is running or after
    it has failed.

    Parameters
    ----------
    file : str or Path
        The ``.ipynb`` file. Its current content is stored with the job.

    Raises
    ------
    ValueError
        If the file cannot be read, is not a notebook, or is the notebook that this job is running.
    TypeError
        If the notebook has no such parameter, or a cell overwrites it before any code has read it.

    Examples
    --------
    >>> job = q.submit(notebook_job("train.ipynb", lr=0.1))
    >>> sweep = q.submit_many(notebook_job("train.ipynb", lr=lr) for lr in (0.1, 0.2))
    """
    return thunk(Notebook(file), **parameters)

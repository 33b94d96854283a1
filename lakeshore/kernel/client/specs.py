"""The user's kernelspecs: https://jupyter-client.readthedocs.io/en/stable/kernels.html#kernel-specs."""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from importlib.resources import files
from pathlib import Path
from typing import Final

from jupyter_core.paths import jupyter_data_dir

from lakeshore.base import own_code, own_copy
from lakeshore.planes.lasting_python import lasting

LOCAL: Final = "lakeshore"
_OPTIONS: Final = "lakeshore.json"
"""Jupyter Server sends ``kernel.json`` to browsers, and ``--setup`` may export a token."""


@dataclass(frozen=True, slots=True)
class Spec:
    """The name of a kernelspec, and its options of ``kernel add``. Without a host, it is local."""

    name: str = LOCAL
    host: str | None = None
    queue: str = "gpu"
    python: str | None = None
    cd: str | None = None
    gpus: str | None = None
    workers: int = 1
    gpus_per_worker: int = 1
    slurm: str | None = None
    allocations: int | None = None
    idle: float | None = None
    setup: str | None = field(default=None, repr=False)
    env: Sequence[str] = field(default_factory=list)
    saves: str | None = None

    @classmethod
    def read(cls, folder: Path) -> Spec:
        """Return the kernelspec in a directory."""
        return cls(**json.loads((folder / _OPTIONS).read_bytes()))

    @property
    def folder(self) -> Path:
        """The directory in which Jupyter finds it."""
        return Path(jupyter_data_dir(), "kernels", self.name)

    @property
    def display_name(self) -> str:
        """The name in a front end's list of kernels."""
        if self.name == LOCAL:
            return "Python (lakeshore)"
        return f"Python ({self.name.removeprefix(f'{LOCAL}-')}, lakeshore)"

    def install(self) -> None:
        """Write the kernelspec for this user and this Python environment."""
        from lakeshore.agent.layout import save_json

        document = json.loads(own_code.read_text(__file__, "..", "spec", "kernel.json"))
        document["argv"] = [lasting(sys.executable), *document["argv"][1:], f"--spec={self.folder}"]
        document["display_name"] = self.display_name
        self.folder.mkdir(parents=True, exist_ok=True)
        save_json(self.folder / _OPTIONS, asdict(self))
        save_json(self.folder / "kernel.json", document)


def install_extension() -> None:
    """Copy the JupyterLab extension to where a Jupyter in any environment finds it."""
    source = own_copy.path_of(str(files("lakeshore_widgets") / "labextension"))
    target = Path(jupyter_data_dir(), "labextensions", "jupyter-lakeshore")
    # The copies must not inherit the times, by which browsers validate their cache.
    shutil.copytree(source, target, copy_function=shutil.copyfile, dirs_exist_ok=True)


def name_for(label: str) -> str:
    """Return the name of the kernelspec for a host, in the characters that Jupyter allows."""
    return f"{LOCAL}-{re.sub(r'[^a-z0-9._-]', '-', label.lower().removeprefix(f'{LOCAL}-'))}"


def installed() -> list[Spec]:
    """Return the kernelspecs that ``kernel add`` has written."""
    return [Spec.read(file.parent) for file in sorted(Path(jupyter_data_dir()).glob(f"kernels/*/{_OPTIONS}"))]

"""A package `lab` that is installed as ``pip install -e`` does it, in an environment of its own."""

from __future__ import annotations

import json
import os
import site
import sysconfig
import venv
from pathlib import Path
from typing import Any

import pytest

from support.kernel import Kernel

AUTORELOAD = "%load_ext autoreload\n%autoreload 2"


class Editable:
    """An environment under `root` with the tests' packages, and with `lab` in the directory `package`."""

    def __init__(self, root: Path) -> None:
        self.package = root / "repo/src/lab"
        self.write("__init__.py", "")
        venv.create(root / "env", symlinks=os.name != "nt")
        paths = sysconfig.get_paths("venv", vars={"base": root / "env", "platbase": root / "env"})
        self.python = Path(paths["scripts"], "python.exe" if os.name == "nt" else "python")
        inherited = [f"import site; site.addsitedir({each!r})\n" for each in site.getsitepackages()]
        source = {"dir_info": {"editable": True}, "url": (root / "repo").as_uri()}
        files = {
            "base.pth": "".join(inherited),
            "__editable__.lab-1.pth": f"{self.package.parent}\n",
            "lab-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: lab\nVersion: 1\n",
            "lab-1.dist-info/RECORD": "__editable__.lab-1.pth,,\n",
            "lab-1.dist-info/direct_url.json": json.dumps(source),
        }
        for name, text in files.items():
            write(Path(paths["purelib"], name), text)

    def write(self, name: str, text: str) -> None:
        """Create or edit a file of the package."""
        write(self.package / name, text)

    def kernel(self, folder: Path, home: Path | None = None, **options: Any) -> Kernel:
        """Start a kernel in the environment, with the extension loaded. The caller closes it."""
        kernel = Kernel(folder, home, python=self.python, **options)
        kernel.ok("%load_ext lakeshore")
        return kernel


def write(path: Path, text: str) -> None:
    """Write a file. An edit gets a later second, or cached bytecode and ``%autoreload`` could miss it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    before = path.stat().st_mtime if path.exists() else None
    path.write_text(text)
    # A new file is dated back, so that its edits need no times in the future.
    modified_at = path.stat().st_mtime - 600 if before is None else before + 2
    os.utime(path, (modified_at, modified_at))


@pytest.fixture
def editable(tmp_path_factory: pytest.TempPathFactory) -> Editable:
    """A new environment, outside the test's own directory. Import this fixture into the test's module."""
    return Editable(tmp_path_factory.mktemp("editable"))

"""Run notebooks in a kernel and save them with their outputs (`python3 tasks.py notebooks`).

The host name is removed from the outputs, so that a saved notebook does not depend on who ran it.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import socket
import sys
import tempfile
from pathlib import Path
from typing import Any

import nbformat
from nbclient import NotebookClient

HERE = Path(__file__).resolve().parent


def execute(source: Path, saved: Path, folder: Path) -> None:
    """Run a notebook, with `folder` as its working directory, and save it even if a cell fails.

    Parameters
    ----------
    source : Path
        The notebook to run.
    saved : Path
        Where to save the executed notebook. This can be the same as `source`.
    folder : Path
        The kernel's working directory.
    """
    notebook = nbformat.read(source, as_version=4)
    kernelspec = notebook.metadata.get("kernelspec", {})
    if kernelspec.get("name") != "lakeshore":
        kernelspec = {"display_name": "Python 3 (ipykernel)", "language": "python", "name": "python3"}
    client = NotebookClient(
        notebook,
        timeout=300,
        kernel_name=kernelspec["name"],
        record_timing=False,
        extra_arguments=["--IPKernelApp.log_level=ERROR"],
        resources={"metadata": {"path": str(folder)}},
    )
    try:
        client.execute()
    finally:
        notebook.metadata = {
            "kernelspec": kernelspec,
            "language_info": {"name": "python", "pygments_lexer": "ipython3"},
        }
        saved.parent.mkdir(parents=True, exist_ok=True)
        nbformat.write(nameless(notebook), saved)


def nameless(notebook: Any) -> Any:
    """Return the notebook with the ids of this machine's workers replaced."""
    worker = re.compile(rf"\b{re.escape(socket.gethostname())}-\d+-[0-9a-f]+\b")
    return nbformat.reads(worker.sub("localhost-1", nbformat.writes(notebook)), as_version=4)


def main() -> int:
    """Run the named notebooks, or all of them, in place."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("notebooks", nargs="*", type=Path, help="default: all in this directory")
    for path in parser.parse_args().notebooks or sorted(HERE.glob("*.ipynb")):
        if "import torch" in path.read_text("utf-8") and importlib.util.find_spec("torch") is None:
            print(f"[lakeshore] skipped {os.path.relpath(path)}, which needs PyTorch", flush=True)
            continue
        with tempfile.TemporaryDirectory() as folder:
            os.environ["LAKESHORE_HOME"] = folder
            execute(path, path, Path(folder))
        print(f"[lakeshore] ran and saved {os.path.relpath(path)}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

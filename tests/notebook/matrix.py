"""Runs the notebook's tests with the versions of Jupyter's packages that users have; a script, no test.

    python tests/notebook/matrix.py                   every row
    python tests/notebook/matrix.py ipykernel-6.31    one of them
    python tests/notebook/matrix.py colab -k worker   other arguments are pytest's
    python tests/notebook/matrix.py --fresh           make the environments anew

Each row has an environment of its own under ``build/matrix``, made with uv on first use. The exit code is 1
when a row fails.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build" / "matrix"
ROWS = {
    # Colab and Kaggle. All else is of the lowest version that pyproject.toml allows.
    "colab": (
        "ipython==7.34.0",
        "ipykernel==6.17.1",
        "ipywidgets==7.7.1",
        "traitlets==5.7.1",
        "jupyter-client==7.4.9",
    ),
    "ipykernel-6.31": ("ipykernel==6.31.*", "ipywidgets==8.1.*"),
    "ipykernel-7.3": ("ipykernel==7.3.*", "ipywidgets==8.1.*"),
    "newest": ("ipykernel", "ipywidgets==8.1.*"),
}
NEEDS = (
    "pytest",
    "pytest-timeout",
    "pytest-xdist",
    "hypothesis",
    "nbclient",
    "nbconvert",
    "pandas",
    "polars",
    "pyarrow",
    "matplotlib",
    "rich",
    "tqdm",
    "joblib",
    "threadpoolctl",
)
TESTS = ("tests/notebook", "tests/integration/worker/test_worker_kernel.py", "tests/unit/notebook")


def make(name: str) -> Path:
    """Return a row's interpreter; make its environment where that is missing."""
    folder = FOLDER / name
    python = folder / "bin" / "python"
    if python.exists():
        return python
    uv = [shutil.which("uv")] if shutil.which("uv") else [sys.executable, "-m", "uv"]
    install = [*uv, "pip", "install", "--quiet", "--python", str(python)]
    subprocess.run([*uv, "venv", "--quiet", "--python", sys.executable, str(folder)], check=True)
    if name == "colab":
        lowest = ["--resolution", "lowest-direct", "-r", "pyproject.toml", "--extra", "server"]
        subprocess.run([*install, *lowest, *ROWS[name]], cwd=ROOT, check=True)
        # Colab's kernel has this module loaded before any cell runs, and code knows by it where it runs.
        packages = next(folder.glob("lib/python*/site-packages"))
        (packages / "google" / "colab").mkdir(parents=True)
        (packages / "google" / "colab" / "__init__.py").touch()
        (packages / "colab.pth").write_text("import google.colab\n")
    subprocess.run([*install, "-e", str(ROOT), *NEEDS, *ROWS[name]], check=True)
    return python


def main() -> int:
    """Run the chosen rows; return the exit code."""
    parser = argparse.ArgumentParser(description="Run the notebook's tests with other versions.")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--fresh", action="store_true", help="make the environments anew")
    own = list(takewhile(lambda each: each in ("--fresh", "--help") or each[:1] != "-", sys.argv[1:]))
    options = parser.parse_args(own)
    more = sys.argv[1 + len(own) :]
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"no row {min(unknown)!r}; there are {', '.join(ROWS)}")
    failed = []
    for name in options.rows or ROWS:
        if options.fresh:
            shutil.rmtree(FOLDER / name, ignore_errors=True)
        python = make(name)
        print(f"== {name}: {', '.join(ROWS[name])}", flush=True)
        command = [
            str(python),
            "-m",
            "pytest",
            "-q",
            "-o",
            f"cache_dir={FOLDER / name / 'cache'}",
            "-Wignore:unclosed context <zmq.asyncio:ResourceWarning",  # from nbclient with jupyter-client 7
            *TESTS,
            *more,
        ]
        if subprocess.run(command, cwd=ROOT, check=False).returncode != 0:
            failed.append(name)
    print("all rows pass" if not failed else f"failed: {', '.join(failed)}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())

"""Remember the sources with which the suite `stores` has last passed, so that CI can leave it out.

That suite takes ten minutes, and tests code that most changes leave alone. Its quick tests, the conformance
rules and the tests of released stores are in other suites, and always run.
"""

import hashlib
import runpy
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RECORD = ROOT / ".ci" / "stores.sha256"
PACKAGES = ("cli", "functions", "notebook_jobs", "operations", "planes", "queues", "server", "wire", "worker")
SOURCES = (*(f"lakeshore/{name}" for name in PACKAGES), "deploy")


def digest() -> str:
    """Return a hash of the suite's sources, its tests and the project's dependencies."""
    tests = runpy.run_path(str(ROOT / "tests" / "suites.py"))["PATHS"]["stores"]
    paths = [path for folder in (*SOURCES, *tests) for path in (ROOT / folder).rglob("*")]
    total = hashlib.sha256()
    for path in sorted([*paths, ROOT / "pyproject.toml"]):
        if path.is_file() and "__pycache__" not in path.parts:
            total.update(path.relative_to(ROOT).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return total.hexdigest()


def has_passed() -> bool:
    """Return whether the suite has passed with exactly these files."""
    return RECORD.exists() and RECORD.read_text("ascii").strip() == digest()


def record_pass(tested: str) -> None:
    """Record that the suite has passed with the files of this digest."""
    RECORD.write_text(f"{tested}\n", "ascii")

"""How long `%%lakeshore submit` takes in large projects, which it records.

Usage: python benchmarks/record.py
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PROJECTS = {
    "no files": {},
    "2,000 sources": {"src/{}/m{}.py": (100, 20)},
    "2,000 sources, 48,000 images": {"src/{}/m{}.py": (100, 20), "data/{}/{}.jpg": (48, 1000)},
    "2,000 sources, 48,000 texts": {"src/{}/m{}.py": (100, 20), "data/{}/{}.txt": (480, 100)},
    "50,000 sources": {"src/{}/m{}.py": (1000, 50)},
}
"""For each pattern of names, the number of directories and of the files in each."""


def measure() -> None:
    from IPython.core.interactiveshell import InteractiveShell

    shell = InteractiveShell.instance()
    project = Path.cwd()
    os.chdir(tempfile.mkdtemp(dir=project.parent))  # the imports of a first submission do not count
    cell = "%%lakeshore submit gpu -q\njob = fit(1)"
    for each in ("%load_ext lakeshore", "def fit(x): return x", cell):
        shell.run_cell(each).raise_error()
    os.chdir(project)
    seconds = []
    for n in range(10):
        Path("config.yaml").write_text(f"seed: {n}")
        began = time.perf_counter(), time.process_time()
        shell.run_cell(cell).raise_error()
        seconds.append((time.perf_counter() - began[0], time.process_time() - began[1]))
    later = map(statistics.median, zip(*seconds[1:], strict=True))
    print("first {:.3f} s ({:.3f} s of CPU), after an edit {:.3f} s ({:.3f} s)".format(*seconds[0], *later))


def main() -> None:
    for title, patterns in PROJECTS.items():
        with tempfile.TemporaryDirectory() as root:
            project = Path(root, "project")
            project.mkdir()
            for pattern, (n_folders, n_files) in patterns.items():
                for folder in range(n_folders):
                    (project / pattern.format(folder, 0)).parent.mkdir(parents=True)
                    for n in range(n_files):
                        (project / pattern.format(folder, n)).write_text(f"x = {folder}, {n}\n" * 100)
            time.sleep(2)  # a file that has just been written is read again
            print(f"{title}: ", end="", flush=True)
            env = os.environ | {"LAKESHORE_HOME": f"{root}/home", "IPYTHONDIR": f"{root}/ipython"}
            subprocess.run(
                [sys.executable, Path(__file__).resolve(), "measure"], cwd=project, env=env, check=True
            )


if __name__ == "__main__":
    measure() if sys.argv[1:] else main()

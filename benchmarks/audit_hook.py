"""What the audit hook costs a plain cell, and what would go wrong if it waited for the first job.

python benchmarks/audit_hook.py [--only-cost]

Python cannot remove an audit hook, or limit it to some events. The only way to spare a notebook that never
uses ``%%lakeshore run`` is to install the hook late. Each notebook below reads data in a plain cell, shuffles
it without a seed, and adds it up in a job. It runs again in a new kernel after the data has been edited.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from peers.ranges import spread

KERNEL = """
import json, sys
from IPython.core.interactiveshell import InteractiveShell

shell = InteractiveShell.instance()
for cell in json.loads(sys.argv[1]):
    shell.run_cell(cell, store_history=True).raise_error()
print(">", shell.user_ns["answer"])
"""
LOAD = "%load_ext lakeshore"
HOOKS = {"no hook": "", "an empty hook in C": "import sys; sys.addaudithook({}.get)", "lakeshore": LOAD}
COPY = """
import copy, timeit
records = [{"id": n, "tokens": f"the {n} quick fox".split(), "meta": {"label": n % 3}} for n in range(1000)]
answer = min(timeit.repeat(lambda: copy.deepcopy(records), number=1, repeat=100))
"""
POSTPONE = "import sys\npostponed = []\ninstall, sys.addaudithook = sys.addaudithook, postponed.append"
INSTALL = "sys.addaudithook = install\nfor hook in postponed: install(hook)"
SET_UP = "import glob, json, os, random\nfrom pathlib import Path"
READERS = {
    "a literal path": "open('part1.json').read()",
    "a pattern": "open(glob.glob('part*.json')[0]).read()",
    "a formatted path": "open(f'part{len(\"a\")}.json').read()",
    "a derived path": "Path('part1.csv').with_suffix('.json').read_text()",
    "a listing": "open(max(os.listdir())).read()",
    "a program": "os.popen('cat $(ls)').read()",
}
JOB = "%%lakeshore run\nanswer = sum(rows)"


def answer_of(cells: list[str], folder: Path) -> float:
    """Run cells in a new process, and return their variable `answer`."""
    output = subprocess.check_output([sys.executable, "-c", KERNEL, json.dumps(cells)], cwd=folder, text=True)
    return float(output.rpartition("> ")[2])


def is_stale(cells: list[str], top: Path) -> bool:
    """Return whether the cells still give their first answer after an edit of the data."""
    folder = Path(tempfile.mkdtemp(dir=top))
    answers = set()
    for start in (0, 1000):
        (folder / "part1.json").write_text(json.dumps(list(range(start, start + 100))))
        answers.add(answer_of(cells, folder))
    return len(answers) == 1


def print_costs(top: Path) -> None:
    """Print the time of a copy with each hook, as a multiple of the time without one."""
    rounds = [{name: answer_of([cell, COPY], top) for name, cell in HOOKS.items()} for _ in range(5)]
    for name in HOOKS:
        print(f"deepcopy with {name:20} {spread([each[name] / each['no hook'] for each in rounds])}")


def print_outcomes(top: Path) -> None:
    """Print whether each notebook notices the edit."""
    print(f"{'data from':20} {'as it is':10} with a late hook")
    for name, reader in READERS.items():
        read = f"rows = random.sample(json.loads({reader}), 100)"
        notebooks = ([LOAD, SET_UP, read, JOB], [POSTPONE, LOAD, SET_UP, read, INSTALL, JOB])
        early, late = ("stale" if is_stale(cells, top) else "correct" for cells in notebooks)
        print(f"{name:20} {early:10} {late}", flush=True)


def main() -> None:
    """Measure with a store of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only-cost", action="store_true", help="do not run the notebooks")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as top:
        os.environ.update(LAKESHORE_HOME=f"{top}/home", IPYTHONDIR=f"{top}/ipython")
        try:
            print_costs(Path(top))
            if not options.only_cost:
                print_outcomes(Path(top))
        finally:
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, capture_output=True, check=False)


if __name__ == "__main__":
    main()

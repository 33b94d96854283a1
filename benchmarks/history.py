"""Moving a kernel's variables beside `scp`, and its history beside Kishu, each in the same run.

python benchmarks/history.py [move] [tables] [models] [text] [--megabytes N] [--rounds N]

``move`` needs root and sshd, like the tests of `connect`. The three notebooks need pandas, matplotlib,
scikit-learn and Kishu. Each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import re
import statistics
import subprocess
import time
from typing import Any, NamedTuple

from kernel import SYSTEM_PYTHON, Figures, LabMachine, project, seconds

from lakeshore.base.text import parse_size
from lakeshore.kernel.client.specs import Spec

KISHU = """import os, pathlib
os.environ['ENV_KISHU_TEST_MODE'] = '1'  # it does not wait for a front end to save the notebook
from kishu.jupyterint import KishuForJupyter, NotebookId
notebook_id = NotebookId('k', pathlib.Path('kishu.ipynb').resolve(), 'k')
KishuForJupyter(notebook_id, get_ipython()).install_kishu_hooks()"""


class Work(NamedTuple):
    """The cells of a notebook, the mistakes that are undone, and an expression that notices each of them."""

    cells: list[str]
    mistakes: list[str]
    check: str


NOTEBOOKS = {
    "tables": Work(
        [
            "import numpy as np, pandas as pd\nrng = np.random.default_rng(0)",
            "df = pd.DataFrame(rng.normal(size=(1_000_000, 10)), columns=list('abcdefghij'))",
            "df['city'] = [f'city {n}' for n in rng.integers(500, size=len(df))]",
            "df.head()",
            "df['k'] = df.a.where(df.b > -1)",
            "means = df.groupby('city').k.mean()",
            "df.describe()",
        ],
        ["df = df.dropna()", "df['a'] = 0.0", "means = means.head()"],
        "len(df), df.a.sum(), len(means)",
    ),
    "models": Work(
        [
            "import matplotlib.pyplot as plt\nfrom sklearn import datasets, ensemble, model_selection",
            "X, y = datasets.make_classification(100_000, 40, random_state=0)",
            "X_train, X_test, y_train, y_test = model_selection.train_test_split(X, y, random_state=0)",
            "model = ensemble.ExtraTreesClassifier(20, random_state=0)",
            "model.fit(X_train, y_train);",
            "scores = model.predict_proba(X_test)[:, 1]",
            "fig, ax = plt.subplots()\nax.hist(scores, bins=30);",
            "model.score(X_test, y_test)",
        ],
        ["del model", "X_train *= 2", "scores = scores > 0.5"],
        "len(model.estimators_), X_train.sum(), scores.sum()",
    ),
    "text": Work(
        [
            "import collections",
            "records = [{'id': n, 'text': f'the {n} quick {n % 97} fox'} for n in range(30_000)]",
            "for record in records: record['tokens'] = record['text'].split()",
            "counts = collections.Counter(token for each in records for token in each['tokens'])",
            "vocabulary = {word: n for n, word in enumerate(counts)}",
            "counts.most_common(3)",
            "ids = [[vocabulary[token] for token in each['tokens']] for each in records]",
        ],
        ["records = records[:10]", "vocabulary.clear()", "del ids"],
        "len(records), len(vocabulary), len(ids)",
    ),
}


def disk_bytes(paths: Any) -> int:
    """Return the space that files take."""
    return sum(512 * path.stat().st_blocks for path in paths if path.is_file())


def beside_kishu(work: Work, _: int) -> Figures:
    """Run a notebook, and undo each mistake. lakeshore saves in the pauses that a person makes."""
    with project() as (folder, notebook):
        os.environ["KISHU_PATH_ROOT"] = str(folder.parent)
        theirs = notebook("kishu.ipynb", "python3")
        ours = notebook()
        theirs.ok(KISHU, work.cells[0])
        ours.ok(work.cells[0])

        def with_pause(code: str) -> float:
            ours.wait_until_saved()
            taken = seconds(ours, code)
            ours.wait_until_saved()
            return taken

        cells = [(with_pause(code), seconds(theirs, code)) for code in work.cells[1:]]
        check = f"print({work.check})"
        expected = ours.run(check).stdout
        undos = []
        for code in work.mistakes:
            commit = in_kishu(theirs, "_kishu._kishu_branch.get_head().commit_id")
            cells.append((with_pause(code), seconds(theirs, code)))
            began = time.perf_counter()
            in_kishu(theirs, f"_kishu.checkout({commit}, skip_notebook=True)")
            checkout = time.perf_counter() - began
            undos.append((with_pause("%lakeshore undo"), checkout))
            assert ours.run(check).stdout == theirs.run(check).stdout == expected
            yield f"ms to undo `{code}`", 1000 * undos[-1][0]
            yield f"ms to undo `{code}` in Kishu", 1000 * checkout
        for label, pairs in (("cells", cells), ("undos", undos)):
            taken, usual = map(sum, zip(*pairs, strict=True))
            yield f"time of the {label} / Kishu", taken / usual
        ours.wait_until_saved()
        used = disk_bytes(folder.parent.glob("home/kernels/*/saves-*/**/*"))
        yield "disk / Kishu", used / disk_bytes(folder.glob("*.kishudb*"))


def in_kishu(kernel: Any, expression: str) -> str:
    """Evaluate an expression as Kishu's own commands do, so that it makes no commit."""
    reply = kernel.client.execute_interactive("", silent=True, user_expressions={"value": expression})
    return reply["content"]["user_expressions"]["value"]["data"]["text/plain"]


def move(megabytes: int) -> Figures:
    """Move arrays to a host, and back after a small change. The time includes loading them there."""
    with contextlib.closing(LabMachine()) as lab, project() as (folder, notebook):
        os.environ["LAKESHORE_SSH"] = lab.ssh
        Spec("lakeshore-gpubox", "gpubox", python=SYSTEM_PYTHON).install()
        file = folder.parent / "data"
        laptop = notebook()
        laptop.ok(
            f"import numpy as np\ndata = np.random.default_rng(0).random({megabytes << 17})",
            f"data.tofile({str(file)!r})",
        )
        laptop.wait_until_saved()
        far = notebook("far.ipynb", "lakeshore-gpubox")
        far.ok("%pip install numpy")
        far.wait_until_saved()
        began = time.perf_counter()
        subprocess.run(["scp", "-qO", "-F", lab.config, file, "gpubox:data"], check=True)
        usual = time.perf_counter() - began
        yield "seconds of scp", usual
        began = time.perf_counter()
        cell = far.send(f"%lakeshore kernel restore {laptop.record.id}")
        far.read_until(cell, lambda seen: "copied" in seen.text or seen.is_idle)
        yield "time until copied / scp", (time.perf_counter() - began) / usual
        far.wait(cell)
        yield "time until loaded / scp", (time.perf_counter() - began) / usual
        expected = far.ok("data[:1000] = 0\ndata.sum()")
        text = laptop.run(f"%lakeshore kernel restore {far.record.id}").text
        assert laptop.ok("data.sum()") == expected
        (sent,) = re.findall(r"of which (.*) had to be sent", text)
        yield "% sent on the way back", 100 * parse_size(sent) / (megabytes << 20)


def main() -> None:
    """Run the stages, and print their figures."""
    stages = {"move": move} | {
        name: functools.partial(beside_kishu, work) for name, work in NOTEBOOKS.items()
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stages", nargs="*", default=list(stages))
    parser.add_argument("--megabytes", type=int, default=1024, help="the size of the data in `move`")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    for name in options.stages:
        rounds = [dict(stages[name](options.megabytes)) for _ in range(options.rounds)]
        for label in rounds[0]:
            print(f"{name:7} {label:52} {statistics.median(each[label] for each in rounds):8.2f}", flush=True)


if __name__ == "__main__":
    main()

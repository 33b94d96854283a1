"""Random cells, broken links and kills of every process, beside a plain kernel.

Each cell adds its number to the variable `done`. The plain kernel gets the cells whose effects were not
reported as lost, and must end up with the same values.
"""

import contextlib
import random
import re
import signal
import time

import psutil
import pytest
from support.long_form import LONG

SEEDS = range(12 if LONG else 2)
FIRST = """import random, time
random.seed(0)
done, rows, total = [], [], 0
class Model:
    def step(self): self.w = getattr(self, 'w', 0) * 0.5 + random.random()
model = Model()
state = {'rows': rows, 'model': model}"""
STEPS = (
    "rows.append(random.random())",
    "state['rows'].reverse(); state[len(done)] = total",
    "total += len(rows) + 1",
    "rows = rows[-2:]",
    "for i in range(12):\n    state['model'].step()\n    time.sleep(0.05)\n    total += i",
)
VALUES = """repr([done, rows, total, vars(model), {**state, 'model': state['model'] is model},
    random.getstate()[1][-1]])"""
FAULTS = ("link", "sleep", "relay", "dock", "kernel", "keeper", "worker", "agent")


def victims(fault, nb, lab):
    kernel = nb.process()
    by_fault = {
        "kernel": [kernel],
        "keeper": [kernel.parent()],
        "worker": [kernel.parent().parent()],
        "agent": lab.agents(),
        "dock": lab.processes("lakeshore.kernel", "dock"),
    }
    return by_fault.get(fault, [])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", SEEDS)
def test_every_value_is_that_of_a_plain_kernel_or_was_reported_lost(seed, far_notebook, lab):
    rng = random.Random(seed)
    nb = far_notebook()
    plain = far_notebook(None, "python3")
    if seed % 2:
        nb.ok("%env LAKESHORE_SNAPSHOT_EVERY=0")
    nb.ok(FIRST)
    nb.wait_until_saved()
    codes, kept = [], []

    for fault in rng.sample(FAULTS, len(FAULTS)):
        targets = victims(fault, nb, lab)
        sent = {}
        for _ in range(rng.randint(1, 4)):
            n = len(codes)
            codes.append(f"# step {n}\n{rng.choice(STEPS)}\ndone.append({n})\nprint({n})")
            sent[n] = nb.send(codes[n])
        time.sleep(rng.choice([0, 0.02, 0.3, 0.6, 2]))
        for target in targets:
            with contextlib.suppress(psutil.NoSuchProcess):
                target.kill()
        if fault == "link":
            lab.cut()
        elif fault == "sleep":
            nb.signal(signal.SIGSTOP)
            time.sleep(rng.choice([0.5, 12]))
            nb.signal(signal.SIGCONT)

        if fault == "relay":  # the cells that have reached the host run
            nb.signal(signal.SIGKILL)
            nb.close()
            nb = far_notebook()
            nb.ok("pass")
            shown = nb.run("%lakeshore kernel output").stdout
            kept += [n for n in sent if f"# step {n}\n" in shown]
            sent = {}
        seen = {n: nb.wait(cell) for n, cell in sent.items()}
        kept += [n for n in seen if seen[n].status == "ok"]
        reports = [each for each in (*seen.values(), nb.run("pass")) if each.status == "error"]
        assert {each.error for each in reports} <= {"KernelDied"}, (fault, reports)
        if fault not in ("kernel", "keeper", "worker"):
            assert [each.stdout for each in seen.values()] == [f"{n}\n" for n in seen], (fault, seen)
        report = "".join(each.text for each in reports)
        kept = [n for n in kept if not re.search(rf"# step {n}\b", report)]
        if "at line" in report:  # a part of a cell is left, so start again
            nb.ok(FIRST)
            nb.wait_until_saved()
            kept = []
        plain.ok(FIRST, *(codes[n] for n in kept))
        assert nb.ok(VALUES) == plain.ok(VALUES), (fault, seen, report)

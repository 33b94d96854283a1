"""Jobs and the status line within a local kernel."""

import re

import pytest
from support.kernel_uses import use_lakeshore
from support.waiting import wait_until

LOOP = """\
import itertools, os, time
for step in {steps}:
    {body}
    time.sleep(0.05)
    if os.path.exists('go'): break
os.remove('go')"""
SLEEP = "import time\ntime.sleep(4.2)"


def displays(seen, kind="display_data"):
    return [each["content"]["data"] for each in seen.messages if each["msg_type"].endswith(kind)]


def has_curve(seen):
    return any("<img" in each.get("text/html", "") for each in displays(seen))


def test_jobs_work_as_in_a_plain_kernel(notebook):
    use_lakeshore(notebook())


@pytest.mark.long
def test_a_long_cell_gets_one_line_with_its_curves(notebook, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "1s")
    monkeypatch.setenv("TZ", "JST-9")
    pytest.importorskip("tqdm")
    nb = notebook()
    nb.ok("import tqdm, tqdm.notebook\nfrom lakeshore import run")
    assert not displays(nb.run("print('loss 1.0')"))
    for steps, body in [
        ("itertools.count()", "run.log(loss=1 / (step + 1))"),
        ("(bar := tqdm.tqdm(range(10**5)))", "bar.set_postfix(loss=1 / (step + 1))"),
        ("(bar := tqdm.notebook.tqdm(range(10**5)))", "bar.set_postfix(loss=1 / (step + 1))"),
        ("itertools.count()", "print(f'step {step} loss {1 / (step + 1):.4f}')"),
    ]:
        cell = nb.send(LOOP.format(steps=steps, body=body))
        nb.read_until(cell, has_curve)
        (folder / "go").touch()
        seen = nb.wait(cell)
        added = [each for each in seen.messages if each["msg_type"] == "display_data"]
        assert sum("lakeshore" in each["content"]["data"]["text/plain"] for each in added) == 1
        assert "succeeded on this machine" in displays(seen)[-1]["text/plain"]
        assert "loss" in displays(seen)[-1]["text/html"]
        assert "lk-stale" not in displays(seen)[-1]["text/html"]
    assert seen.stdout == "".join(f"step {n} loss {1 / (n + 1):.4f}\n" for n in range(int(nb.ok("step")) + 1))
    cell = nb.send("while True: time.sleep(0.05)")
    saved = displays(nb.read_until(cell, lambda seen: "saved " in seen.text))[-1]
    for text in saved.values():  # a notebook that is saved now is read later, and elsewhere
        assert re.search(r"updated [\d-]+ [\d:]+ JST", text)
        assert not re.search(r"\bago\b", text)
    assert "lk-stale" in saved["text/html"]
    nb.interrupt()
    assert "failed" in displays(nb.wait(cell))[-1]["text/plain"]


@pytest.mark.long
def test_the_line_stays_out_of_captures_prompts_jobs_and_programs(notebook):
    program = notebook(None)
    unnamed = program.send(SLEEP)
    nb = notebook()
    prompt = nb.send("input()")
    nb.client.get_stdin_msg(timeout=60)
    assert not displays(program.wait(unnamed)) and not displays(program.run(SLEEP))
    nb.client.input("yes")
    assert not displays(nb.wait(prompt))
    assert not displays(nb.run(f"%%capture caught\n{SLEEP}"))
    nb.ok("%load_ext lakeshore")
    lines = [each.get("text/plain", "") for each in displays(nb.run(f"%%lakeshore run\n{SLEEP}"))]
    assert lines and all("job" in line for line in lines if line.startswith("lakeshore:"))


@pytest.mark.long
def test_the_records_of_ended_kernels_do_not_pile_up(notebook, home):
    first = notebook()
    worker = first.process().parent().parent()
    first.close(now=False)
    wait_until(lambda: not worker.is_running() or worker.status() == "zombie")
    notebook("other.ipynb").ok("1")
    assert sorted(path.suffix for path in home.glob("*-workers/*")) == [".lock", ".log"]

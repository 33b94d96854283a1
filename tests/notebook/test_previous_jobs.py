"""Stop, edit, run: a cell knows its unfinished jobs, and a waiting job names the job that it waits for."""

import re

import pytest
from support.cells import HOLD, RUN
from support.projects import project

from lakeshore import Dispatch

pytestmark = pytest.mark.slow

ID = re.compile(r"\b[0-9A-Z]{8}\b")
TRAINING = """\
import os, time
lr = {}
print('training with', lr)
while not os.path.exists('go'):
    time.sleep(0.02)
"""


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        yield start


def stop_at(k, code, text, *, cell_id=None, answer=None):
    """Run a cell as a front end does, and interrupt it once it has shown `text`. Return its job and text."""
    request = k.send(code, cell_id=cell_id, allow_stdin=answer is not None)
    prompt = "" if answer is None else k.answer(answer)["prompt"]
    shown = prompt + k.read_until(request, lambda seen: text in prompt + seen.text).text
    k.interrupt()
    assert k.wait(request).error == "Detached"
    return k.ok("str(_lakeshore)").strip("'"), shown


def states(k, *ids):
    with Dispatch(k.home / "dispatch.sqlite") as plane:
        return [plane.get(id)["state"] for id in ids]


@pytest.mark.quick
def test_one_answer_replaces_all_previous_jobs_and_nothing_else_does(start):
    k = start()
    first, _ = stop_at(k, RUN + TRAINING.format(0.1), "training with 0.1")
    second, text = stop_at(k, RUN + TRAINING.format(0.2), "busy with another job (cell-")
    assert "previous job (running" in text and f"%lakeshore cancel {first[-8:]}" in text
    assert first[-8:] in k.run("%lakeshore why _lakeshore").text
    assert f"%lakeshore cancel {first[-8:]}" in k.run("%lakeshore stream _lakeshore --text").text

    third, text = stop_at(k, RUN + TRAINING.format(0.3), "busy with another job", answer="")
    assert f"%lakeshore cancel {first[-8:]} {second[-8:]}" in text
    assert states(k, first, second, third) == ["running", "queued", "queued"]

    fourth, text = stop_at(k, RUN + TRAINING.format(0.4), "training with 0.4", answer="y")
    assert ID.findall(text.partition("[y = yes")[0]) == [first[-8:], second[-8:], third[-8:]]
    assert states(k, first, second, third) == ["cancelled"] * 3

    k.close()
    k = start()
    fifth, text = stop_at(k, "%%lakeshore run q --replace\n" + TRAINING.format(0.5), "training with 0.5")
    assert f"cancelled the previous job {fourth[-8:]}" in text
    assert states(k, fourth, fifth) == ["cancelled", "running"]


def test_a_cell_is_known_by_its_id_within_its_notebook(start, tmp_path):
    cats = start(JPY_SESSION_NAME=str(tmp_path / "cats.ipynb"))
    dogs = start(JPY_SESSION_NAME=str(tmp_path / "dogs.ipynb"))
    replacing = "%%lakeshore run q --replace\n"
    first, _ = stop_at(cats, RUN + TRAINING.format(0.1), "training with", cell_id="a")
    copy, text = stop_at(
        cats, replacing + TRAINING.format(0.2), f"%lakeshore cancel {first[-8:]}", cell_id="b"
    )
    assert "previous job" not in text
    other, text = stop_at(
        dogs, replacing + TRAINING.format(0.3), f"%lakeshore cancel {first[-8:]}", cell_id="a"
    )
    assert "of cats.ipynb" in text and "previous job" not in text

    after = f"%%lakeshore run q --replace --after {first}\nprint('next')"
    follower, _ = stop_at(cats, after, f"waiting for {first[-8:]}", cell_id="a")
    assert states(cats, first, follower) == ["running", "queued"]
    rewritten, _ = stop_at(cats, RUN + "print('new')", "busy with another job", cell_id="a", answer="yes")
    assert states(cats, first, follower, other, rewritten) == ["cancelled", "cancelled", "queued", "queued"]
    assert states(cats, copy) != ["cancelled"]


@pytest.mark.long
def test_a_job_with_doubtful_inputs_is_replaced_with_one_answer(start):
    k = start()
    cell = RUN + TRAINING.format("rate")
    k.ok("import os\nrate = os.getpid()")
    first, _ = stop_at(k, cell, "training with")
    k.close()
    k = start()
    k.ok("import os\nrate = os.getpid()")
    second, text = stop_at(k, cell, "training with", answer="r")
    assert "differ now: `rate`" in text
    assert states(k, first, second) == ["cancelled", "running"]


@pytest.mark.long
def test_a_job_that_finished_after_its_page_was_closed_is_offered_once(start):
    k = start()
    k.ok("losses = []")
    cell = RUN + HOLD + "losses.append(len(losses))\nprint('trained')"
    k.send(cell, allow_stdin=True)
    k.wait_for("runs")
    k.client.stop_channels()
    (k.folder / "go").touch()
    k.reload()
    first = k.ok("str(_lakeshore)").strip("'")
    seen = k.run(cell, answer="y")
    assert f"attached to job {first[-8:]}" in seen.text and "differ now: `losses`" in seen.text
    assert "trained" in seen.text and k.ok("losses") == "[0]"

    assert first[-8:] not in k.run(cell).text
    assert k.ok("losses") == "[0, 1]"
    second = k.ok("str(_lakeshore)").strip("'")
    k.reload()
    assert f"--attach {second[-8:]}" in k.run(cell).text
    assert (k.folder / "runs").read_text() == "xxx"

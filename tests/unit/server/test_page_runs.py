"""What the web page shows of a run: curves, usage, variables and files, and comparisons of several runs."""

from __future__ import annotations

import html
import os
import pickle
import random
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from unit.server.conftest import Served

from lakeshore import SyncQueue, run, run_worker, thunk, wire
from lakeshore.ids import new_id
from lakeshore.metrics.usage import Usage
from lakeshore.operations.members import Members
from lakeshore.operations.summary import describe

EVIL = "\"'><script>x</script>\u202e"


@pytest.fixture
def served(serve: Callable[..., Served]) -> Served:
    return serve(memory=True)


def view(served: Served, query: str) -> str:
    """Return a view after the server has read all values."""
    while True:
        answer = served.get(f"/page/view?{query}")
        assert answer.status_code == 200, answer.text
        if 'id="behind"' not in answer.text:
            return answer.text


def table(text: str, id: str) -> list[list[str]]:
    """Return the text of each cell of a table."""
    rows = re.findall("<tr.*?</tr>", text.partition(f'id="{id}"')[2].partition("</table>")[0], re.DOTALL)
    cells = (re.findall("<t[hd][ >].*?</t[hd]>", row, re.DOTALL) for row in rows)
    return [[html.unescape(re.sub("<[^>]*>", "", cell)).strip() for cell in row] for row in cells]


def column(text: str, name: str) -> list[str]:
    head, *rows = table(text, "runs")
    return [row[head.index(name)] for row in rows]


def plant(
    served: Served,
    arguments: dict[str, Any],
    values: Any = (),
    *,
    result: Any = None,
    state: str = "succeeded",
    cfg: dict[str, Any] | None = None,
    id: str | None = None,
    **journals: list[Any],
) -> str:
    """Store a job as a worker would, with values in its main journal and in those with the given suffixes."""
    plane = served.plane
    fn = {"kind": "ref", "qualname": "fit"}
    envelope = wire.Envelope("x", fn, wire.pack([]), wire.pack(arguments), cfg=cfg or {})
    id = plane.submit("gpu", envelope.to_bytes(), id=id or new_id())
    plane.claim("gpu", "w", lease=600)
    for journal, items in {id: values, **{f"{id}.{name}": each for name, each in journals.items()}}.items():
        if frames := [frame for item in items for frame in wire.value_frames(item)]:
            plane.journal_extend(journal, frames)
    if state == "succeeded":
        plane.ack(id, "w", result=wire.pack(result))
    elif state == "failed":
        plane.nack(id, "w", error="ValueError: diverged", retry=False)
    return id


def losses(*values: float) -> list[dict[str, float]]:
    return [{"epoch": n, "loss": value} for n, value in enumerate(values)]


def test_a_job_shows_its_curves_arguments_and_best_values(served: Served) -> None:
    id = plant(served, {"config": {"lr": 0.1}}, losses(3.0, 1.0, 2.0), state="running")
    text = view(served, f"job={id}")
    assert 'alt="loss by epoch' in text
    assert table(text, "metrics")[1:] == [["loss", "2", "1", "3", "epoch 1"]]
    assert table(text, "arguments") == [["config.lr", "0.1"]]
    served.plane.journal_extend(id, wire.value_frames({"epoch": 3, "loss": 0.5}))
    assert table(view(served, f"job={id}"), "metrics")[1:] == [["loss", "0.5", "0.5", "3", "epoch 3"]]
    served.plane.cancel(id)
    served.plane.requeue(id)
    assert 'id="curves"' not in view(served, f"job={id}")


def test_the_page_and_show_give_the_usage_of_a_running_job_and_then_its_peak(served: Served) -> None:
    usage = Usage(180.0, 2**30, 2**31, gpu=93.0, gpu_memory_bytes=2**32, peak_gpu_memory_bytes=2**33)
    status = {"done": 1, "total": 4, "usage": list(usage), "latest": [["val_loss", "epoch", 1.0, 0.25]]}
    id = plant(served, {}, state="running", progress=[status])
    assert "1 of 4, 25% · val_loss 0.25" in view(served, "jobs=1")
    for is_running in (True, False):
        expected = usage.text(is_running=is_running)
        assert expected in view(served, f"job={id}")
        assert describe(served.plane, served.plane.get(id)).fields(None, "lakeshore")["usage"] == expected
        served.plane.cancel(id)


def write_files() -> list[str]:
    run.write("out/model.pt").write_bytes(b"12345")
    run.write("logs").mkdir()
    return ["out/model.pt", "logs"]


def test_a_job_lists_the_keys_that_it_wrote(served: Served, tmp_path: Path) -> None:
    queue = SyncQueue("gpu", dispatch=served.plane)
    id = queue.submit(thunk(write_files))
    run_worker(queue, once=True, allow_pickled=True, root=tmp_path)
    assert table(view(served, f"job={id}"), "files")[1:] == [
        ["logs", "directory", "worker"],
        ["out/model.pt", "5 B", "worker"],
    ]


def test_nothing_is_unpickled_and_every_name_stays_text(served: Served, tmp_path: Path) -> None:
    class Maker:
        def __reduce__(self) -> Any:
            return os.mkdir, (str(tmp_path / "loaded"),)

    data = pickle.dumps(Maker())
    trap = wire.Pickled(EVIL, EVIL, data, {EVIL: 1.0})
    ending = {"records": [[EVIL, [len(data)], [], b""]], "descriptions": {EVIL: EVIL}, "refused": {"b": EVIL}}
    stored = [
        {"files": [[EVIL.encode(), {"output": [3, 0, None]}]], "machine": "m"},
        {"ending": ending},
        {"parts": [data]},
        {"output": [], "keys": [[f"k{EVIL}".encode(), 1]], "more": 0, "is_uploaded": True},
    ]
    ids = [
        plant(
            served,
            {EVIL: n, "model": trap, "text": EVIL * n},
            [{EVIL: 2.0, "step": 0}, {EVIL: 3.0, "step": 1}, trap],
            result=trap,
            cfg={"name": EVIL, "origin": {"source": f"%%lakeshore run\nsame\n{EVIL}{n}"}},
            variables=stored,
            progress=[{"done": 1, "note": EVIL, "latest": [[f"x{EVIL}", EVIL, 1.0, 1.0]]}],
        )
        for n in (1, 2)
    ]
    compare = f"compare={'+'.join(ids)}"
    for query in ("", f"job={ids[0]}", compare, f"{compare}&by=%22'><script>x</script>%E2%80%AE"):
        text = view(served, query)
        assert "&lt;script&gt;" in text
        assert not [part for part in ("<script", "\"'>", "\u202e") if part in text]
    text = view(served, f"job={ids[0]}")
    assert (len(table(text, "variables")), len(table(text, "files"))) == (3, 3)
    assert not (tmp_path / "loaded").exists()


@pytest.mark.slow
def test_a_damaged_journal_leaves_the_page_usable(served: Served) -> None:
    junk = [None, 5, "ending", 1e400, [], [[]], [[b"a", {}]], [["a", [1e400]]], {}, {"records": 1}, {1: 2}]
    choose = random.Random(0).choice
    for _ in range(40):
        ending = {key: choose(junk) for key in ("records", "descriptions", "refused")}
        key = choose(["files", "keys", "workspace", "ending"])
        other = {key: choose(junk), "machine": "m", "more": choose(junk), "is_uploaded": choose(junk)}
        view(
            served, f"job={plant(served, {}, variables=[choose([{'ending': ending}, other, choose(junk)])])}"
        )


def test_a_sweep_is_one_table_of_what_differs(served: Served) -> None:
    members = Members.new(["fit"] * 4, None, [])
    runs = [(0.1, 2.0, "succeeded"), (0.01, 1.0, "succeeded"), (1.0, 0.5, "failed")]
    ids = [
        plant(served, {"config": {"lr": lr, "seed": 7}}, losses(9.0, loss), state=state, cfg=cfg, id=id)
        for (lr, loss, state), id in zip(runs, members.ids(), strict=False)
        for cfg in [{"sweep": members.cfg()}]
    ]
    sweep = f"sweep={ids[1]}"
    assert sweep in view(served, "")
    text = view(served, sweep)
    assert column(text, "Job") == ["fit #3", "fit #2 best", "fit #1"]  # a failed job is never the best
    assert column(text, "config.lr") == ["1", "0.01", "0.1"]
    assert column(text, "Error") == ["ValueError: diverged", "", ""]
    assert "config.seed" not in table(text, "runs")[0]
    assert "<dt>config.seed</dt><dd>7</dd>" in text
    assert "1 not found" in text
    assert column(view(served, f"{sweep}&sort=-argument:config.lr"), "config.lr") == ["1", "0.1", "0.01"]
    assert "from 0.5 to 9" in text
    assert "from 1 to 9" in view(served, f"{sweep}&hide=3")
    assert "loss by config.lr, from 1 to 2" in view(served, f"{sweep}&by=config.lr")
    assert column(view(served, f"{sweep}&metric=x&by=x&sort=x&hide=x"), "Job") == column(text, "Job")
    assert served.get(f"/page/view?sweep={plant(served, {})}").status_code == 404
    served.plane.requeue(ids[2])
    text = view(served, sweep)
    assert (column(text, "State")[-1], column(text, "loss")[-1]) == ("queued", "")


def test_a_stated_goal_ranks_the_jobs_and_gives_the_best_step(served: Served) -> None:
    status = [{"done": None, "goals": {"speed": 1}}]
    curves = [
        [{"epoch": n, "speed": speed} for n, speed in enumerate((1.0, 9.0, last))] for last in (2.0, 3.0)
    ]
    ids = [plant(served, {}, curve, progress=status) for curve in curves]
    assert column(view(served, f"compare={'+'.join(ids)}"), "Job") == ["fit #2 best", "fit #1"]
    assert table(view(served, f"job={ids[0]}"), "metrics")[1:] == [["speed", "2", "1", "9", "epoch 1"]]


def test_jobs_without_curves_are_plotted_against_an_argument(served: Served) -> None:
    for others in ([0, 0, 0], [1, 2, 3]):  # a grid, and a random search
        ids = [
            plant(served, {"C": 10.0**n, "other": other}, result=0.5 + n / 10)
            for n, other in enumerate(others)
        ]
        assert "result by log10(C), from 0.5 to 0.7" in view(served, f"compare={'+'.join(ids)}")


@pytest.mark.slow
def test_a_comparison_keeps_a_spike_and_shows_the_lines_that_differ(served: Served) -> None:
    ids = [
        plant(
            served,
            {},
            losses(*(50.0 if n == 777 else 1.0 + n % 2 for n in range(3000))),
            cfg={"origin": {"source": f"%%lakeshore run\nlr = {lr}\ntrain(lr)"}},
        )
        for lr in (0.1, 0.2)
    ]
    text = view(served, f"compare={'+'.join(ids)}")
    assert "from 1 to 50" in text
    assert column(text, "differing lines") == ["lr = 0.1", "lr = 0.2"]


def test_a_run_that_continued_another_one_is_marked(served: Served) -> None:
    origin = {"source": "%%lakeshore run\ntrain()", "cell_id": "a"}
    ids = [plant(served, {}, cfg={"origin": origin, "process": "p", "last_changes": "damaged"})]
    for _ in range(6):
        changes = {"model": [ids[-1], True], EVIL: [ids[-1], True], "data": ["setup", False], "x": 1}
        ids.append(plant(served, {}, cfg={"origin": origin, "process": "p", "last_changes": changes}))
    text = view(served, f"runs={ids[0]}")
    assert "fit #2 continued from `model`" in text and "<script>x" not in text and "`data`" not in text
    assert "fit #5, fit #6, fit #7 also continued" in text


def test_the_runs_of_a_cell_are_ranked_renamed_and_their_changes_shown(served: Served) -> None:
    def ran(cell_id: str, code: str, *values: float) -> str:
        origin = {"source": f"%%lakeshore run\nprepare()\n{code}", "cell_id": cell_id}
        return plant(served, {}, losses(*values), cfg={"origin": origin})

    first = ran("a", "train()", 3.0, 1.0, 2.5)
    ran("b", "train()", 0.1, 0.1)
    ran("a", f"train()  # {EVIL}", 3.0, 2.5, 2.0)
    assert column(view(served, f"runs={first}"), "Job") == ["fit #2 best", "fit #1"]
    SyncQueue("gpu", dispatch=served.plane).rename(first, "baseline")
    text = view(served, f"runs={first}&rank=best")
    assert column(text, "Job") == ["baseline #1 best", "fit #2"]
    assert column(text, "best loss") == ["1", "2"]
    assert '<span class="removed">- train()</span>' in text and "<script>x" not in text

"""`%%lakeshore run` asks before it reuses a finished job, or one whose inputs differ."""

import pytest
from support.cells import COUNT, HOLD, RUN
from support.projects import kill_in, project

pytestmark = pytest.mark.slow

DRAW = "import random\nmodel = {'w': random.random()}; alias = model"
SWEEP = "%%lakeshore run q {}--grid lr={}\nlr = 0\n" + COUNT + "print(f'loss={{lr}}')\nmodel['lr'] = lr"


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        yield start


def counting(name, flags=""):
    return f"%%lakeshore run q {flags}\n{COUNT}import os\n{name} = os.urandom(8).hex()"


def runs(kernel):
    return len((kernel.folder / "runs").read_text())


def unasked(kernel, cell):
    """Run a cell that could ask a question, and check that it does not."""
    kernel.reuses = True
    seen = kernel.run(cell)
    kernel.reuses = False
    assert "y = yes" not in seen.text
    assert seen.status == "ok", seen.text
    return seen


@pytest.mark.quick
def test_a_job_whose_program_read_a_changed_file_is_not_reused_without_an_answer(start, tmp_path):
    data = tmp_path / "elsewhere/deep"
    data.mkdir(parents=True)
    (tmp_path / "project/train.sh").write_text("cat $DATA_ROOT/deep/total.txt")
    cell = RUN + "import subprocess\ntotal = int(subprocess.check_output(['sh', 'train.sh']))"
    for total in ("100", "200"):
        (data / "total.txt").write_text(total)
        k = start(DATA_ROOT=str(data.parent))
        seen = k.run(cell)
        assert (k.ok("total"), "add --attach" in seen.text) == (total, total == "200")
        k.close()


def test_yes_no_a_typo_and_an_interrupt(start):
    names = ("yes", "no", "default", "typo", "stopped")
    first = start()
    old = {name: first.ok(counting(name), name) for name in names}
    k = start()
    for name, answer in (("yes", " Yes"), ("no", "n"), ("default", "")):
        assert "Use that job instead" in k.run(counting(name), answer=answer).text
    assert [k.ok(name) == old[name] for name in names[:3]] == [True, False, False]

    request = k.send(counting("typo"), allow_stdin=True)
    k.answer("yy")
    assert "y = yes" in k.answer("y")["prompt"]
    assert (k.wait(request).status, k.ok("typo")) == ("ok", old["typo"])

    request = k.send(counting("stopped"), allow_stdin=True)
    k.client.get_stdin_msg(timeout=k.timeout)
    k.interrupt()
    seen = k.wait(request)
    assert (seen.error, "the cell did not run" in seen.text) == ("KeyboardInterrupt", True)
    assert k.ok("'stopped' in globals()") == "False"
    k.run(counting("stopped"), answer="y")
    assert (k.ok("stopped"), runs(k)) == (old["stopped"], len(names) + 2)


def test_yes_to_all_covers_only_first_runs_with_the_same_inputs_until_a_pause(start):
    background = counting("c", "--background")
    cells = counting("a"), counting("b"), background, "%lakeshore load", counting("d") + " * n", counting("e")
    old = start().literal("n = 1", *cells, "a, b, c, d, e")
    k = start()
    k.ok("n = 2")
    k.run(counting("a"), answer="a")
    assert "not written again: runs" in unasked(k, counting("b")).text
    unasked(k, background)
    assert "Use that job instead" in k.run(background, answer="y").text
    assert k.literal("%lakeshore load", "a, b, c") == old[:3]
    assert "differ now: `n`" in k.run(cells[4], answer="n").text
    unasked(k, counting("b"))
    assert (k.value("b") == old[1], runs(k)) == (False, 7)

    k.ok("from lakeshore.cell_jobs.reuse import light_record\nlight_record.PAUSE_SECONDS = 0")
    assert "Use that job instead" in k.run(counting("e"), answer="y").text


def test_yes_to_all_ends_when_a_cell_starts_a_new_job(start):
    train = RUN + "with open('model.txt', 'w') as file:\n    file.write(str(lr))"
    evaluate = RUN + "import subprocess\nscore = int(subprocess.check_output(['sh', 'evaluate.sh']))"
    first = start()
    (first.folder / "evaluate.sh").write_text("cat model.txt")
    assert first.literal("lr = 1", counting("a"), train, evaluate, "score") == 1
    k = start()
    k.ok("lr = 2")
    k.run(counting("a"), answer="a")
    k.run(train, answer="n")
    assert "Use that job instead" in k.run(evaluate, answer="n").text
    assert k.value("score") == 2


def test_yes_to_all_does_not_cover_a_job_whose_file_was_replaced(start):
    write = RUN + "with open('out.txt', 'w') as file:\n    file.write(str(n))"
    start().ok(counting("a"), "n = 1", write, "n = 22", write)
    k = start()
    k.ok("n = 1")
    k.run(counting("a"), answer="a")
    assert "not written again: out.txt. Use that job instead" in k.run(write, answer="n").text
    assert (k.folder / "out.txt").read_text() == "1"


def test_an_unfinished_job_is_not_followed_once_its_directory_has_another_file(start):
    cell = RUN + "import glob\nparts = [open(path).read() for path in glob.glob('data/*')]\n" + HOLD
    first = start()
    (first.folder / "data").mkdir()
    (first.folder / "data/a").write_text("a")
    kill_in(first, cell)
    (first.folder / "data/b").write_text("b")
    k = start()
    assert "differ now: data." in k.run(cell, answer="r", then=(k.folder / "go").touch).text
    assert sorted(k.value("parts")) == ["a", "b"]


def test_a_job_that_writes_into_its_directory_is_followed_until_someone_else_does(start):
    # The read makes the job report its files at once.
    cell = (
        RUN + "import os\nos.listdir('data')\nopen('data/own', 'w').close()\nopen('data/a').read()\n" + HOLD
    )
    first = start()
    (first.folder / "data").mkdir()
    (first.folder / "data/a").touch()
    kill_in(first, cell)
    k = start()
    assert k.run(cell, allow_stdin=True, once="attached to job", then=k.interrupt).error == "Detached"
    (k.folder / "data/new input").touch()
    assert "differ now: data." in k.run(cell, answer="y", then=(k.folder / "go").touch).text


def test_the_question_names_the_differences_and_yes_restores_the_variables(start):
    cell = RUN + "model['size'] = len(open('data.txt').read())"
    first = start()
    (first.folder / "data.txt").write_text("a")
    model = first.literal(DRAW, cell, "model")
    (first.folder / "data.txt").write_text("ab")
    k = start()
    k.ok(DRAW)
    seen = k.run(cell, answer="y")
    assert "differ now: `model`, data.txt" in seen.text
    assert "values of `model` have replaced" in seen.text
    assert k.value("(alias, alias is model)") == (model, True)


def test_an_unfinished_job_is_followed_unless_an_input_differs(start):
    cell = RUN + "open('data.txt').read()\n" + HOLD + "double = 2 * n"
    first = start()
    (first.folder / "data.txt").write_text("a")
    first.ok("n = 1")
    kill_in(first, cell)

    k = start()
    k.ok("n = 1")
    assert k.run(cell, allow_stdin=True, once="attached to job", then=k.interrupt).error == "Detached"
    (k.folder / "data.txt").write_text("b")
    k.ok("n = 5")
    seen = k.run(cell, answer="y", then=(k.folder / "go").touch)
    assert "differ now: `n`, data.txt" in seen.text
    assert (k.value("(n, double)"), runs(k)) == ((1, 2), 1)


def test_attach_without_a_job_takes_the_earlier_one_if_there_is_any(start):
    cell = "%%lakeshore run q --attach\n" + COUNT + "model['w'] += 1"
    first = start()
    model = first.literal(DRAW, cell, "model")
    k = start()
    k.ok(DRAW)
    assert "differ now: `model`" in unasked(k, cell).text
    assert (k.literal("alias"), k.literal(cell, "alias"), runs(k)) == (model, model, 1)
    assert k.run(cell, cell_id="another").status == "ok"
    assert (k.value("model['w']"), runs(k)) == (model["w"] + 1, 2)

    assert "%%lakeshore run q --attach" in k.run("%%lakeshore run --attach q\n1").text
    k.ok("%%lakeshore run --attach --queue q\n1", "import lakeshore")
    assert k.value("lakeshore.SyncQueue('q').status(_lakeshore)['queue']") == "q"
    assert k.run("%%lakeshore run q --attach --fresh\n1").error == "UsageError"


def test_a_background_cell_that_runs_again_with_other_values_does_not_ask(start):
    k = start()
    for n in (1, 2):
        k.ok(f"n = {n}")
        unasked(k, "%%lakeshore run q --background\ndouble = 2 * n")
        k.ok("%lakeshore wait _lakeshore")
    assert k.ok("%lakeshore load", "double") == "4"


def test_a_sweep_asks_once_and_its_jobs_share_their_variables(start):
    def sweep(kernel, values, flags="", **options):
        seen = kernel.run(SWEEP.format(flags, values), **options)
        assert seen.status == "ok", seen.text
        kernel.ok("%lakeshore wait _lakeshore")
        return seen.text, kernel.value("list(map(str, _lakeshore))")

    first = start()
    w = first.literal(DRAW, "model['w']")
    _, old = sweep(first, [1, 2])
    k = start()
    k.ok(DRAW)
    text, ids = sweep(k, [1, 2, 3], answer="y")
    assert "2 combinations of this sweep ran before. The following differ now: `model`" in text
    assert (ids[:2], runs(k), k.value("alias['w']")) == (old, 3, w)

    assert sweep(k, [1, 2, 3], "--attach ", allow_stdin=True)[1] == ids
    text, again = sweep(k, [1, 2])
    assert ("add --attach" in text, runs(k)) == (True, 5)
    assert set(sweep(k, [1, 2], answer="n")[1]).isdisjoint([*old, *again])
    assert k.literal(f"%lakeshore load {ids[2]}", "alias") == {"w": w, "lr": 3}

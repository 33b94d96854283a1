"""A job reads the project as it was submitted, sees the files of earlier jobs, and keeps its own."""

import contextlib
import importlib.util
import os
import random
import sys

import pytest
from support.submitting import Submitter
from support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="see tests/platforms/windows")

TOOLS = """
import ctypes, glob, json, os, runpy, shutil, subprocess, sys, time
from pathlib import Path
def python(*words, **options):
    return subprocess.check_output([sys.executable, *words], text=True, **options).strip()
def shell(line):
    return subprocess.run(line, shell=True, check=True, stdout=-1, text=True).stdout.strip()
def write_in_c(name, text):
    libc = ctypes.CDLL(None)
    descriptor = libc.creat(name.encode(), 0o644)
    libc.write(descriptor, text.encode(), len(text))
    libc.close(descriptor)
def replace(name, text):
    Path(f"{name}.{os.getpid()}").write_text(text)
    os.replace(f"{name}.{os.getpid()}", name)
def meet(step, me, other):
    os.mkdir(f"../{Path.cwd().name}-{step}-{me}")
    end = time.monotonic() + 60
    while not os.path.exists(f"../{Path.cwd().name}-{step}-{other}"):
        assert time.monotonic() < end
        time.sleep(0.01)
READ = {
    "open": lambda name: open(name).read(),
    "absolute": lambda name: Path(name).resolve().read_bytes().decode(),
    "copy": lambda name: Path(shutil.copy2(name, f"../copy-{os.getpid()}")).read_text(),
    "python": lambda name: python("-c", f"print(open({name!r}).read())", env=dict(os.environ)),
    "shell-python": lambda name: shell(f"cd . && {sys.executable} -c 'print(open(\\"{name}\\").read())'"),
}
WRITE = {
    "open": lambda name, text: Path(name).write_text(text),
    "replace": replace,
    "python": lambda name, text: python("-c", f"open({name!r}, 'w').write({text!r})"),
    "shell": lambda name, text: shell(f"printf {text} > {name}"),
}
"""


def submitter(tmp_path_factory, workers):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("files").resolve(), "own")) as started:
        started.ok(f"%lakeshore worker start q --workers {workers}")
        yield started


@pytest.fixture(scope="module")
def one(tmp_path_factory):
    yield from submitter(tmp_path_factory, 1)


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    yield from submitter(tmp_path_factory, 3)


def error_of(notebook, name="job"):
    seen = notebook.kernel.run(f"%lakeshore result {name} --timeout 120")
    assert seen.error == "InvocationFailed", seen.text
    return seen.text


def test_queued_jobs_read_the_files_of_their_submission(one):
    files = {"conf/a.yaml": "1", "conf/b.yaml": "2", "train.py": "print(__name__, 1)", "late.py": "N = 1"}
    one.enter(files | {"data.csv": "1"}, TOOLS)
    one.ok("""
def look():
    texts = {read("conf/a.yaml") for read in READ.values()}
    listed = [Path(name).read_text() for name in sorted(glob.glob("conf/*.yaml"))]
    code = python("train.py"), python("-c", "import late; print(late.N)"), runpy.run_path("late.py")["N"]
    return texts, listed, code, open("data.csv").read()
""")
    with one.busy():
        one.submit("look()", "first")
        one.write({"conf/a.yaml": "7", "train.py": "print(7)", "late.py": "N = 7", "data.csv": "7"})
        (one.folder / "conf/b.yaml").unlink()
        assert "same" not in one.submit("look()", "second", flags="")
    assert one.result("first") == ({"1"}, ["1", "2"], ("__main__ 1", "1", 1), "7")
    assert one.result("second") == ({"7"}, ["7"], ("7", "7", 7), "7")
    for name in ("conf/a.yaml", "conf/b.yaml", "train.py"):
        assert f"{name} has changed" in one.log("first")
    assert "has changed" not in one.log("second")


def test_a_job_that_rewrites_its_configuration_does_not_undo_an_edit(one):
    one.enter({"c.json": "1"}, TOOLS)
    with one.busy():
        one.submit(
            "(lambda: (Path('c.json').write_text(READ['open']('c.json') + '0'), READ['open']('c.json')))()"
        )
        one.write({"c.json": "7"})
    assert one.result()[1] == "10"
    assert (one.folder / "c.json").read_text() == "7"


@pytest.mark.parametrize("way", ["open", "replace", "python", "shell"])
def test_a_job_sees_what_an_earlier_one_has_written(one, way):
    one.enter({"c.json": "old"}, TOOLS)
    with one.busy():
        one.submit(f"WRITE[{way!r}]('c.json', 'new')", "writer")
        one.submit("(lambda: [READ[way]('c.json') for way in ('open', 'python')])()")
    assert one.result() == ["new", "new"]


@pytest.mark.parametrize("call", ["shell('sh write.sh; sleep 1')", "write_in_c('c.json', 'new')"])
def test_a_reader_fails_if_a_job_may_have_changed_the_file(one, call):
    one.enter({"c.json": "old", "write.sh": "name=c; cp write.sh $name.json"}, TOOLS)
    with one.busy():
        one.submit(call, "writer")
        one.submit("READ['open']('c.json')")
    assert "cannot tell whether you or a job" in error_of(one)


def test_a_program_does_not_read_a_later_edit(one):
    one.enter({"c.json": "old"}, TOOLS)
    with one.busy():
        one.submit("shell('cat c.json')")
        one.submit("shell('echo fine')", "other")
        one.write({"c.json": "new"})
    assert "only Python can read" in error_of(one)
    assert one.result("other") == "fine"


def test_a_call_of_the_api_may_have_changed_the_file_too(one):
    one.enter({"c.json": "old"}, TOOLS, "import lakeshore")
    with one.busy():
        one.ok("call = lakeshore.thunk(shutil.copy, os.__file__, os.path.abspath('c.json'))")
        one.ok("lakeshore.SyncQueue('q').submit(call)")
        one.submit("READ['open']('c.json')")
    assert "cannot tell whether you or a job" in error_of(one)


def test_a_cell_gets_the_module_of_its_own_submission(three):
    three.enter({"late.py": "N = 1", "c.txt": "1"})
    cell = "%%lakeshore run q --fresh {}\nimport runpy\nn = __import__('la' + 'te').N, open('c.txt').read()"
    three.ok("%lakeshore pause q")
    three.ok(cell.format("--background"), "first = _lakeshore")
    three.write({"late.py": "N = 2", "c.txt": "2"})
    three.ok("%lakeshore resume q", "%lakeshore load first")
    assert three.kernel.value("n") == (1, "1")
    three.ok(cell.format(""))
    assert three.kernel.value("n") == (2, "2")


def test_a_sweeps_panel_names_the_files_that_were_read_in_an_earlier_version(one):
    one.enter({"c.yaml": "1"}, TOOLS)
    one.ok("def read(n): return n, open('c.yaml').read()")
    with one.busy():
        one.submit("[read(1), read(2)]")
        one.write({"c.yaml": "2"})
    assert one.result() == [(1, "1"), (2, "1")]
    assert "c.yaml" in one.kernel.run("%lakeshore stream job").text


def test_a_replaced_file_keeps_its_mode_and_a_new_one_gets_its_directorys_group(one):
    one.enter({"private.txt": "old"}, TOOLS)
    (one.folder / "private.txt").chmod(0o600)
    group = max(os.getgroups(), default=1) or 1
    os.chown(one.folder, -1, group)
    one.folder.chmod(0o2775)
    one.call("[WRITE['open'](name, 'new') for name in ('private.txt', 'new.txt')]")
    assert (one.folder / "private.txt").stat().st_mode & 0o777 == 0o600
    assert (one.folder / "new.txt").stat().st_gid == group


@pytest.mark.parametrize("text", ["READ['open']('c.yaml')", "'of the job'"])
def test_an_edit_between_two_submissions_comes_after_the_first_jobs_write(one, text):
    one.enter({"c.yaml": "1"}, TOOLS, f"def save(): WRITE['open']('c.yaml', {text})")
    with one.busy():
        one.submit("save()", "first")
        one.write({"c.yaml": "2"})
        one.submit("READ['open']('c.yaml')")
    assert one.result() == (one.folder / "c.yaml").read_text() == "2"


def test_the_workers_of_joblib_have_the_view_of_their_job(one):
    pytest.importorskip("joblib")
    one.enter({"c.yaml": "1"}, TOOLS, "from joblib import Parallel, delayed")
    with one.busy():
        one.submit("(lambda: Parallel(2)([delayed(Path('c.yaml').read_text)()]))()")
        one.write({"c.yaml": "2"})
    assert one.result() == ["1"]


ACTS = """
def act():
    def attempt(action, *args):
        try:
            return action(*args)
        except OSError as error:
            return type(error).__name__, error.filename
    for run in "12":
        os.makedirs(f"tmp{run}/deep")
        Path(f"tmp{run}/deep/x.json").write_text(run)
        os.rename(f"tmp{run}", f"run{run}")
        os.symlink(f"run{run}", "link")
        os.replace("link", "latest")
        Path("latest/y").write_text(run)
        os.symlink(f"run{run}/y", "link")
        os.replace("link", "last")
    shutil.copytree("run1", "copy")
    shutil.move("c.json", "copy")
    with open("run1/y", "r+") as file:
        file.write("changed")
    os.chmod("run1/y", 0o700)
    shutil.make_archive("all", "zip", "run2")
    shutil.unpack_archive("all.zip", "unpacked")
    errors = [attempt(open, *each.split()) for each in ("no/x w", "copy w", "last x", "c.json r")]
    errors += [attempt(os.rmdir, "copy"), attempt(os.mkdir, "copy")]
    errors += [attempt(os.remove, "no"), attempt(os.remove, "copy")]
    errors += [attempt(os.rename, "run1", "copy"), attempt(os.listdir, "no"), attempt(os.listdir, "last")]
    shutil.rmtree("run2/deep")
    os.remove("all.zip")
    files = {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}
    return files, errors, os.stat("run1/y").st_mode
"""


def test_a_single_job_uses_files_as_a_plain_call_does(one):
    one.enter({"c.json": "1"}, TOOLS, ACTS)
    plain = one.kernel.value("act()")
    one.enter({"c.json": "1"}, TOOLS, ACTS)
    assert one.call("act()") == plain


SAVES = {
    "open": ("WRITE['open'](name, me)", "READ['open'](name)"),
    "replace": ("WRITE['replace'](name, me)", "READ['copy'](name)"),
    "python": ("WRITE['python'](name, me)", "READ['python'](name)"),
    "rows": ("open(name, 'w').close(); meet(0, me, other); open(name, 'a').write(me)", "READ['open'](name)"),
    "pyarrow": (
        "import pandas; pandas.DataFrame({me: [1]}).to_parquet(name)",
        "min(pandas.read_parquet(name))",
    ),
    "torch": ("import torch; torch.save(me, name)", "torch.load(name, mmap=True)"),
    "safetensors": (
        "import numpy, safetensors.numpy as st; st.save_file({me: numpy.ones(1)}, name)",
        "min(st.load_file(name))",
    ),
}


@pytest.mark.parametrize("way", SAVES)
def test_parallel_jobs_reload_their_own_checkpoint(three, way):
    if way in ("torch", "safetensors", "pyarrow") and not importlib.util.find_spec(way):
        pytest.skip(f"{way} is not installed")
    three.enter({}, TOOLS)
    three.ok(f"""
def train(me, other, name="out/best.pt"):
    os.makedirs("out", exist_ok=True)
    {SAVES[way][0]}
    meet(1, me, other)
    first = {SAVES[way][1]}
    meet(2, me, other)
    if me == "b":
        shutil.rmtree("out")
    meet(3, me, other)
    return first, os.listdir("out") if os.path.isdir("out") else None
""")
    three.submit("train('a', 'b')", "a")
    three.submit("train('b', 'a')", "b")
    assert three.result("a") == ("a", ["best.pt"])
    assert three.result("b")[0] == "b"


@pytest.mark.parametrize("name", ["best.pt", "best.json", "rows.csv"])
@pytest.mark.parametrize("magic", ["submit --resume", "run"])
def test_a_backup_for_resuming_is_no_read_of_the_job(three, magic, name):
    three.enter({}, TOOLS)
    three.ok(f"""
def train(me, other):
    with open("open.log", "w") as log:
        for turn in "ab":
            if me == turn:
                Path({name!r}).write_text(me)
            print(me, file=log, flush=True)
            meet(turn, me, other)
    print("found", Path({name!r}).read_text(), *Path("open.log").read_text().split())
""")
    three.submit("train('a', 'b')", "a", "-q --resume")
    if magic == "run":
        shown = three.kernel.run("%%lakeshore run q --fresh\ntrain('b', 'a')").text
    else:
        three.submit("train('b', 'a')", "b", "-q --resume")
        three.result("b")
        shown = three.log("b")
    three.result("a")
    assert "found a a a" in three.log("a") and "found b b b" in shown


def test_fetch_gives_each_jobs_files_until_they_are_pruned(one):
    one.enter({}, TOOLS)
    one.ok("""
def train(me):
    Path("best.pt").write_text(me)
    write_in_c("model.bin", me)
    with open("rows.csv", "a") as rows:
        print(me, file=rows)
""")
    one.call("[train('a'), train('b')]")

    def present():
        return [(one.folder / name).read_text() for name in ("best.pt", "model.bin", "rows.csv")]

    assert present() == ["b", "b", "a\nb\n"]
    one.ok("a, b = job", "%lakeshore fetch a")
    assert present() == ["a", "a", "a\nb\n"]
    (one.folder / "best.pt").write_text("mine")
    assert "kept your version of best.pt" in one.kernel.run("%lakeshore fetch b").text
    one.ok("%lakeshore fetch b --force")
    assert present() == ["b", "b", "a\nb\n"]
    assert (one.folder / ".changed-best.pt").read_text() == "mine"
    assert one.kernel.value("__import__('lakeshore').SyncQueue('q').fetch(a, 'best.pt').read_text()") == "a"

    kept = one.root / "home/job-files/jobs"
    assert list(kept.rglob("best.pt"))
    one.ok("%lakeshore prune --older-than 0s --yes")
    assert not list(kept.iterdir())
    assert present() == ["b", "b", "a\nb\n"]


def test_a_log_is_live_and_results_are_collected_in_any_order(three):
    three.enter({"results.json": "[]"}, TOOLS)
    three.ok("""
def add(me, gate):
    with open(f"{me}.log", "w", buffering=1) as log:
        print("begun", file=log)
        wait_for(gate)
    Path("results.json").write_text(json.dumps([*json.loads(Path("results.json").read_text()), me]))
""")
    three.submit("add('a', 'go')", "slow")
    wait_until(lambda: (log := three.folder / "a.log").exists() and log.read_text() == "begun\n")
    three.call("add('b', '.')")
    (three.folder / "go").touch()
    three.result("slow")
    assert (three.folder / "results.json").read_text() == '["b", "a"]'


STEPS = """
def steps(plan):
    ways = READ | {"cat": lambda name: shell(f"cat {name}")}
    writers = WRITE | {"c": write_in_c}
    read = []
    for way, name, text in plan:
        read += [ways[way](name)] if text is None else []
        text is None or writers[way](name, text)
    return read
"""


@pytest.mark.parametrize("workers", ["one", "three"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 12))])
def test_each_job_is_like_a_plain_call_at_its_submission_or_fails_clearly(request, workers, seed):
    """A job waits only for the earlier writers of its files, so later ones run beside it."""
    notebook, choose = request.getfixturevalue(workers), random.Random(f"{workers}{seed}")
    plain = dict.fromkeys(["a.json", "b.yaml", "c.txt", "model.bin"], "first")
    notebook.enter(plain | {"edited.yaml": "first"}, TOOLS, STEPS, "%lakeshore pause q")
    plain["edited.yaml"] = "first"
    expected, writers = {}, {}
    for n in range(14):
        if choose.random() < 0.4:
            name = choose.choice([name for name in plain if name not in writers and name != "model.bin"])
            plain[name] = f"edit{n}"
            notebook.write({name: plain[name]})
        plan, reads, after = [], [], set()
        for step in range(choose.randint(1, 3)):
            name = choose.choice(list(plain))
            after |= writers.get(name, set())
            if name == "edited.yaml" or choose.random() < 0.6:
                plan.append((choose.choice(["open", "absolute", "copy", "python", "cat"]), name, None))
                reads.append(plain[name])
            else:
                plain[name] = f"job{n}step{step}"
                ways = [
                    "open",
                    "replace",
                    "python",
                    "shell",
                    *["c"] * (name == "a.json" and workers == "one"),
                ]
                plan.append((choose.choice(ways), name, plain[name]))
                writers.setdefault(name, set()).add(f"job{n}")
        flags = "".join(f" --after-any {each}" for each in sorted(after - {f"job{n}"}))
        notebook.submit(f"steps({plan!r})", f"job{n}", flags=f"-q{flags}")
        expected[f"job{n}"] = reads, after
    notebook.ok("%lakeshore resume q")
    failed = set()
    for job, (reads, after) in expected.items():
        seen = notebook.kernel.run(f"value = %lakeshore result {job} --timeout 120")
        if seen.error:
            assert "UnclearVersion" in seen.text, seen.text
        if seen.error or after & failed:  # a job that has failed has not written its files
            failed.add(job)
        else:
            assert notebook.kernel.value("value") == reads, job
    assert len(failed) < len(expected)

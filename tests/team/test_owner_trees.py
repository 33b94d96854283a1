"""Each job of an owner has its own files, and later jobs find those that it has left."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from support.lab_machine import needs_sshd
from support.team import CLI, Lab
from support.waiting import wait_until

from lakeshore import LakeshoreError

pytestmark = needs_sshd

LARGE = 17 * 1024**2
SET_UP = """
import subprocess, sys, time
from pathlib import Path
import lakeshore
os.chdir({project!r})
SIGNALS = {signals!r}
def signal(name):
    Path(SIGNALS, name).touch()
def wait_for(name):
    while not os.path.exists(os.path.join(SIGNALS, name)):
        time.sleep(0.05)
def hold(name):
    signal(name)
    wait_for(name + " ends")
def read(name):
    return Path(name).read_text() if Path(name).exists() else None
"""
RUN = "%%lakeshore run gpu --allow-pickled"


def start_worker(lab, queue="gpu"):
    """Start a worker that cannot enter the members' projects."""
    command = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *CLI, "worker", "start"]
    options = ["--queue", queue, "--allow-pickled", "--grace", "1"]
    variables = os.environ | lab.env("service")
    lab.processes.append(subprocess.Popen([*command, *options], env=variables, cwd=lab.home("service")))
    return lab.processes[-1]


class Member:
    """A kernel in a new project. A job that calls ``hold(NAME)`` runs until `end` is called for it."""

    def __init__(self, lab, kernel, folder):
        self.lab, self.kernel, self.queue = lab, kernel, lab.queue("a")
        self.project, self.signals = folder / "project", folder / "signals"
        self.signals.mkdir()
        self.project.mkdir(mode=0o700)
        os.chown(self.project, 60_000, 60_000)
        kernel.ok(SET_UP.format(project=str(self.project), signals=str(self.signals)))

    def submit(self, code, flags="", queue="gpu"):
        return eval(self.kernel.ok(f"%%lakeshore submit {queue} -q {flags}\n{code}", "job"))

    def result(self, job):
        return self.queue.result(job, timeout=120)

    def call(self, expression, flags=""):
        return self.result(self.submit(f"def f():\n    return {expression}\njob = f()", flags))

    def start(self, name, code, flags="", queue="gpu"):
        job = self.submit(code, flags, queue)
        wait_until((self.signals / name).exists, 120)
        return job

    def end(self, name, job):
        (self.signals / f"{name} ends").touch()
        return self.result(job)

    def together(self, body):
        """Run ``f("a")`` and ``f("b")``, which have both run `body` before either ends."""
        self.kernel.ok(f"def f(name):\n    {body}\n    hold(name)")
        jobs = {name: self.start(name, f"job = f({name!r})") for name in "ab"}
        for name, job in jobs.items():
            self.end(name, job)
        return list(jobs.values())

    def files(self, job):
        top = Path(self.queue.fetch(job, ".", self.signals / job))
        return {
            str(path.relative_to(top)): path.read_text()[:40] for path in top.rglob("*") if path.is_file()
        }

    def log(self, job):
        return str(list(self.queue.logs(job)))


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        with contextlib.closing(Lab(tmp_path_factory.mktemp("lab"), patch)) as lab:
            lab.serve()
            start_worker(lab)
            start_worker(lab)
            yield lab, lab.notebook("a")


@pytest.fixture
def member(shared, tmp_path):
    yield Member(*shared, tmp_path)
    for path in (tmp_path / "signals").iterdir():
        path.with_name(f"{path.name} ends").touch()


def test_jobs_that_run_together_store_only_their_own_files(member):
    jobs = member.together(
        "Path(name).write_text(name); Path('same').write_text(name); "
        "os.system(f'echo {name} | dd of=dd-{name}')"
    )
    assert list(map(member.files, jobs)) == [
        {name: name, "same": name, f"dd-{name}": f"{name}\n"} for name in "ab"
    ]
    assert "also wrote same" in member.log(jobs[1])
    assert member.call("[read(name) for name in ('a', 'b', 'same')]") == ["a", "b", "b"]


@pytest.mark.parametrize("folder", [".", ".."])
def test_a_job_sees_the_file_of_another_only_once_that_has_ended(member, folder):
    path = f"'{folder}/runs/model'"
    member.call(f"os.mkdir('{folder}/runs') or Path({path}).write_text('old')")
    code = (
        f"def g():\n    Path({path}).write_text('early')\n    hold('a')\n    Path({path}).write_text('last')"
    )
    job = member.start("a", f"{code}\njob = g()")
    assert member.call(f"read({path})") == "old"
    member.end("a", job)
    assert member.call(f"read({path})") == "last"


@pytest.mark.variants("function")
@pytest.mark.parametrize("kind", ["function", "ranks", "cell", "sweep", "pool"])
def test_a_job_with_edited_files_starts_at_once(member, kind):
    def edit(text):
        (member.project / "script.py").write_text(f"print({text!r})")
        (member.project.parent / "config.txt").write_text(text)

    both = "subprocess.getoutput(f'{sys.executable} script.py') + Path('../config.txt').read_text()"
    edit("old")
    first = member.start("a", f"def g():\n    hold('a')\n    return {both}\njob = g()")
    edit("new")
    if kind == "cell":
        found = member.kernel.literal(f"{RUN}\ntext = {both}", "text")
    elif kind == "sweep":
        member.kernel.ok(f"{RUN} --grid n=[1,2]\nn = 0\ntext = {both}\nprint(f'val_loss={{n}}')")
        found = member.kernel.literal("%lakeshore load --allow-pickled", "text")
    elif kind == "pool":
        member.kernel.ok("from lakeshore.executor import Executor", f"def task():\n    return {both}")
        found = member.kernel.literal(
            "with Executor('gpu') as pool: text = pool.submit(task).result()", "text"
        )
    else:
        found = member.call(both, "--ranks 2" if kind == "ranks" else "")
    assert [found, member.end("a", first)] == ["newnew", "oldold"]


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("writer", ["job", "program"])
def test_the_rows_of_all_jobs_are_kept(member, writer, is_new):
    code = """import os, sys
is_new = not os.path.exists('rows.csv')
with open('rows.csv', 'a') as file:
    file.write('name,n\\n' * is_new + sys.argv[1] + ',1\\n')"""
    (member.project / "add.py").write_text(code)
    if not is_new:
        (member.project / "rows.csv").write_text("name,n\n")
    in_job = "sys.argv[1:] = [name]; exec(Path('add.py').read_text(), {})"
    jobs = member.together(in_job if writer == "job" else "subprocess.run([sys.executable, 'add.py', name])")
    assert member.files(jobs[1]) == {"rows.csv": "name,n\na,1\nb,1\n"}
    assert member.call("read('rows.csv')") == "name,n\na,1\nb,1\n"


def test_jobs_insert_into_one_database(member):
    member.kernel.ok("import sqlite3")
    jobs = member.together(
        "db = sqlite3.connect('runs.db'); db.execute('CREATE TABLE IF NOT EXISTS runs (name)'); "
        "db.execute('INSERT INTO runs VALUES (?)', [name]); db.commit(); db.close()"
    )
    with contextlib.closing(sqlite3.connect(member.queue.fetch(jobs[1], "runs.db"))) as database:
        assert database.execute("SELECT * FROM runs").fetchall() == [("a",), ("b",)]


def test_a_deletion_reaches_later_jobs_and_spares_a_running_one(member):
    member.call("os.mkdir('out') or Path('out/old').write_text('x')")
    running = member.start("a", "def g():\n    hold('a')\n    return read('out/old')\njob = g()")
    member.call("os.system('rm -r out')")
    assert member.end("a", running) == "x"
    assert member.call("os.listdir()") == []


def test_a_data_set_is_on_the_worker_once(member):
    (member.project / "data.bin").write_bytes(bytes(LARGE + 1))
    member.kernel.ok(
        "def g(name):\n    os.system('true')\n    hold(name)\n    return os.stat('data.bin').st_ino"
    )
    jobs = {name: member.start(name, f"job = g({name!r})") for name in "ab"}
    inodes = {member.end(name, job) for name, job in jobs.items()} | {
        member.result(member.submit("job = g('a')"))
    }
    assert len(inodes) == 1


def test_programs_replace_the_large_file_of_an_earlier_job(member):
    (member.project / "save.py").write_text("import sys; open('model' + '.pt', 'w').write(sys.argv[1])")
    member.call(f"Path('model.pt').write_text('x' * {LARGE})")
    jobs = member.together("subprocess.run([sys.executable, 'save.py', name])")
    assert list(map(member.files, jobs)) == [{"model.pt": "a"}, {"model.pt": "b"}]


@pytest.mark.skipif(sys.platform != "linux", reason="needs inotify")
def test_a_large_file_that_c_code_rewrites_belongs_to_its_writer(member):
    member.call(f"[Path(name + '.pt').write_text('x' * {LARGE}) for name in 'ab']")
    member.kernel.ok("import ctypes")
    jobs = member.together(
        "c = ctypes.CDLL(None); n = c.creat(f'{name}.pt'.encode(), 0o644); "
        "c.write(n, name.encode(), 1); c.close(n)"
    )
    assert list(map(member.files, jobs)) == [{"a.pt": "a"}, {"b.pt": "b"}]


def test_a_killed_job_continues_from_its_own_checkpoint(member):
    code = """def g():
    if lakeshore.run.attempt == 1:
        Path("last.ckpt").write_text("own")
        with open("log.txt", "a") as log:
            log.write("first\\n")
        hold("a")
        os._exit(1)
    with open("log.txt", "a") as log:
        log.write("second\\n")
    return read("last.ckpt")
job = g()"""
    job = member.start("a", code, "--retries 1")
    member.call("Path('last.ckpt').write_text('other')")
    assert member.end("a", job) == "own"
    assert member.files(job) == {"last.ckpt": "own", "log.txt": "first\nsecond\n"}


def test_a_new_job_finds_the_checkpoint_of_a_killed_one(member):
    with pytest.raises(LakeshoreError):
        member.call("Path('last.ckpt').write_text('x') and os._exit(1)", "--retries 0")
    assert member.call("read('last.ckpt')") == "x"


def test_a_path_that_a_job_returns_leads_a_later_job_to_its_own_version(member):
    path = member.call("Path('model').write_text('first') and os.path.abspath('model')")
    assert Path(path).read_text() == "first"
    jobs = member.together(f"Path({path!r}).write_text(name)")
    assert list(map(member.files, jobs)) == [{"model": "a"}, {"model": "b"}]


def test_a_parent_and_its_children_get_each_others_files(member):
    code = """def child(name):
    Path(name + ".out").write_text(read("in" + "put") + name)
def parent():
    Path("input").write_text("x")
    queue = lakeshore.SyncQueue("gpu")
    for job in [queue.submit(lakeshore.thunk(child, name)) for name in "ab"]:
        queue.result(job, timeout=120)
    return read("a.out") + read("b.out")
job = parent()"""
    assert member.result(member.submit(code, "--env LAKESHORE_CLIENT_TOKEN")) == "xaxb"
    assert member.call("read('b.out')") == "xb"


def test_a_module_that_stays_loaded_uses_the_files_of_each_job(member):
    (member.project / "kept.py").write_text("""import os, pathlib
ROOT = pathlib.Path(__file__).parent
LOG = open(ROOT / "log.txt", "a", buffering=1)
def step(n):
    LOG.write(f"{n}\\n")
    (ROOT / f"{n}.out").write_text((ROOT / "in.txt").read_text())
    if n == 2:
        raise ValueError(n)
""")
    (member.project / "in.txt").write_text("x")
    member.kernel.ok(
        "def g(n):\n    import kept\n    kept.step(n), 'in.txt'", "q = lakeshore.SyncQueue('gpu')"
    )
    for n in range(6):
        job = eval(member.kernel.ok(f"q.submit(lakeshore.thunk(g, {n}).with_options(retries=0))"))
        with contextlib.suppress(LakeshoreError):
            member.result(job)
        assert member.files(job) == {f"{n}.out": "x", "log.txt": "".join(f"{i}\n" for i in range(n + 1))}


@pytest.mark.long
def test_a_directory_with_very_many_files_can_be_renamed_and_removed(member):
    member.call("os.mkdir('many') or [Path(f'many/.{n}').touch() for n in range(20_001)] and 0")
    member.call("os.rename('ma' + 'ny', 'moved')")
    assert member.call("[os.listdir(), len(os.listdir('moved'))]") == [["moved"], 20_001]
    member.kernel.ok("import shutil")
    member.call("shutil.rmtree('moved')")
    assert member.call("os.listdir()") == []


@pytest.mark.long
def test_the_jobs_of_a_sweep_share_their_files_on_request(member):
    cell = """n = 0
Path(f"{n}.out").touch()
signal(str(n))
wait_for(str(3 - n))
assert Path(f"{3 - n}.out").exists()"""
    member.kernel.ok(f"{RUN} --grid n=[1,2] --share-files\n{cell}\nprint(f'val_loss={{n}}')")
    assert member.kernel.literal("%lakeshore load --allow-pickled", "n") == 1


def test_a_cell_resumes_in_its_own_tree(member):
    (member.project / "in.txt").write_text("x")
    cell = """here = Path.cwd()
for step in range(4):
    with open(here / "log.txt", "a") as log:
        log.write(f"{step}{(here / 'in.txt').read_text()} ")
    if step == 2 and not os.path.exists(f"{SIGNALS}/killed"):
        signal("killed")
        os._exit(1)
"""
    member.kernel.ok(
        "%env LAKESHORE_SNAPSHOT_EVERY=0",
        f"{RUN} --retries 1\n{cell}",
        "del os.environ['LAKESHORE_SNAPSHOT_EVERY']",
    )
    assert (member.project / "log.txt").read_text() == "0x 1x 2x 3x "
    assert member.kernel.literal("str(here)") == str(member.project)


@pytest.mark.long
def test_pruning_frees_the_tree_of_a_killed_job(member):
    job = member.submit("def g():\n    Path('killed.pt').touch()\n    os._exit(1)\njob = g()", "--retries 0")
    with pytest.raises(LakeshoreError):
        member.result(job)
    home = member.lab.home("service")
    assert list(home.rglob("killed.pt"))
    member.lab.plane("admin").delete([job])
    env = os.environ | member.lab.env("service") | {"LAKESHORE_CLIENT_TOKEN": member.lab.token("admin")}
    subprocess.run([*CLI, "prune", "--files", "--yes"], env=env, check=True)
    assert not list(home.rglob("killed.pt"))
    assert member.call("1") == 1


@pytest.mark.long
def test_a_cell_starts_again_with_a_file_that_was_not_sent(member):
    (member.project / "big.bin").write_bytes(bytes(LARGE))
    assert member.kernel.literal(f"{RUN}\nn = len(Path('nib.gib'[::-1]).read_bytes())", "n") == LARGE


@pytest.mark.long
def test_a_sweep_merges_its_rows_and_is_not_repeated(member):
    cell = """n = 0
assert not Path("model.txt").exists()
Path("model.txt").write_text(str(n))
with open("rows.txt", "a") as file:
    file.write(f"{n}\\n")
print(f"val_loss={n}")"""
    n_before = len(member.queue.plane.invocations(limit=1000))
    for _ in range(2):
        member.kernel.ok(f"{RUN} --attach --grid n=[1,2,3]\n{cell}", "%lakeshore load --allow-pickled")
    assert len(member.queue.plane.invocations(limit=1000)) == n_before + 3
    assert (member.project / "model.txt").read_text() == "1"
    assert sorted(member.call("read('rows.txt')").split()) == ["1", "2", "3"]

"""Owners share no process, working directory or file key, and get their files to and from the worker."""

import hashlib
import importlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from support import project_layout
from support.editable import Editable, write
from support.lab_machine import needs_sshd
from support.team import CLI, Lab
from support.waiting import wait_until

from lakeshore import DispatchError, run, thunk
from lakeshore.keys import KeyNotFound
from lakeshore.planes import files
from lakeshore.planes.file_checks import check_on_server
from lakeshore.planes.owners import WAITS, reason_to_wait
from lakeshore.planes.place import machine_id

WORKER = ["worker", "start", "--queue", "gpu", "--allow-pickled", "--grace", "1"]
MODES = {"a": 0o750, "b": 0o755}
SUBMIT = "%%lakeshore submit gpu -q"
RUN = "%%lakeshore run gpu --allow-pickled"
TRAIN = """from pathlib import Path
ROOT = Path(__file__).parents[2]
def main(name):
    (ROOT / "runs").mkdir(exist_ok=True)
    with open(ROOT / "runs" / "last.txt", "a") as file:
        file.write((ROOT / "configs" / f"{name}.json").read_text())
    return (ROOT / "runs" / "last.txt").read_text()
def count():
    return (ROOT / "data" / "rows.csv").read_text()
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A lab whose worker may use only its own files, even if it runs as root."""
    with pytest.MonkeyPatch.context() as patch:
        lab = Lab(tmp_path_factory.mktemp("lab"), patch)
        try:
            lab.serve()
            command = [*CLI, *WORKER]
            if not needs_sshd.args[0]:
                command = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *command]
            env = os.environ | lab.env("service") | {"HOME": str(lab.home("service"))}
            lab.processes.append(subprocess.Popen(command, env=env, cwd=lab.home("service")))
            yield lab
        finally:
            lab.close()


@pytest.fixture(scope="module")
def kernels():
    return {}


@pytest.fixture(autouse=True)
def in_empty_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def member(shared, kernels, request):
    """Return a function that gives a member's kernel a new project, and returns both."""

    def enter(name, *, is_writable=False):
        if name not in kernels:
            kernels[name] = shared.notebook(name)
        project = shared.home(name) / re.sub(r"\W", "_", request.node.name)
        project.mkdir()
        for path, mode in (project.parent, MODES[name]), (project, 0o777 if is_writable else 0o755):
            os.chown(path, 60_000 + ord(name), 60_000 + ord(name))
            path.chmod(mode)
        kernels[name].ok(f"from pathlib import Path; os.chdir({str(project)!r})")
        return kernels[name], project

    return enter


def call(lab, name, fn, *args):
    queue = lab.queue(name)
    return queue.result(queue.submit(thunk(fn, *args)), timeout=120)


def submit(lab, name, kernel, code, flags=""):
    job = eval(kernel.ok(f"{SUBMIT} {flags}\n{code}", "job"))
    return job, lab.queue(name).result(job, timeout=120)


def commit(repository):
    for words in ("init -q", "add -A", "-c user.name=a -c user.email=a@example.com commit -qm first"):
        subprocess.run(["git", *words.split()], cwd=repository, check=True)


def put(plane, storage, key, data, **options):
    plane.put_file(storage, key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest(), **options)


def get(plane, storage, key):
    file = io.BytesIO()
    return plane.get_file(storage, key, file) and file.getvalue()


@needs_sshd
@pytest.mark.parametrize(("name", "reason"), [("a", "cannot be entered"), ("b", "is not writable")])
def test_a_job_gets_its_files_and_a_lasting_directory(shared, member, name, reason):
    kernel, project = member(name)
    code = """def train():
    with open("checkpoint.pt", "a") as file:
        file.write(Path("data.csv").read_text())
    return Path("checkpoint.pt").read_text()
job = train()"""
    (project / "data.csv").write_text(name)
    first, _ = submit(shared, name, kernel, code)
    (project / "data.csv").write_text("edited")
    assert submit(shared, name, kernel, code)[1] == f"{name}edited"
    log = shared.shell(name, "logs", first)
    assert f"{project} {reason}" in log.stdout + log.stderr
    kernel.ok("%lakeshore fetch job")
    assert (project / "checkpoint.pt").read_text() == f"{name}edited"
    kernel.ok(f"%lakeshore share {first}")
    assert shared.queue("c").fetch(first, "checkpoint.pt").read_text() == name


@needs_sshd
def test_many_small_files_share_their_uploads(shared, member, tmp_path):
    kernel, project = member("a")
    code = """def write(sizes):
    os.mkdir("out")
    for n, size in enumerate(sizes):
        Path(f"out/{n}").write_bytes(bytes([n]) * size)
job = write(sizes)"""
    sizes = [0] * 12 + [200_000] * 30 + [300_000]
    expected = {str(n): bytes([n]) * size for n, size in enumerate(sizes)}
    kernel.ok(f"sizes = {sizes}")
    job, _ = submit(shared, "a", kernel, code)
    kernel.ok("%lakeshore fetch job", "%lakeshore share job")
    queue = shared.queue("c")
    for folder in (project / "out", queue.fetch(job, "out")):
        assert {path.name: path.read_bytes() for path in folder.iterdir()} == expected
    assert queue.fetch(job, "out/40", tmp_path / "one").read_bytes() == expected["40"]

    records = {path: json.loads(path.read_text()) for path in shared.home("server").rglob("keys/*")}
    records = {path: each["key"] for path, each in records.items() if each["key"].startswith(job)}
    assert len(records) == 10 + 2 + 1
    assert check_on_server(queue.plane).missing == []
    for path, key in records.items():
        if ".lakeshore-packs" in key:
            path.unlink()
    assert len(check_on_server(queue.plane).missing) == 32
    (project / "out" / "40").unlink()
    assert "storage has lost it" in kernel.run("%lakeshore fetch job").text
    with pytest.raises(KeyNotFound, match="storage has lost out/40"):
        queue.fetch(job, "out/40")


@needs_sshd
def test_a_job_without_an_owner_stores_the_files_that_it_writes_elsewhere(shared):
    shared.home("admin").chmod(0o700)
    os.chown(shared.home("admin"), 60_000, 60_000)
    kernel = shared.notebook("admin")
    code = """def write(text):
    for n in range(12):
        print(text, file=open(f"{n}.out", "w"), flush=True)
jobs = [write("a"), write("b")]"""
    first, second = kernel.literal(f"{SUBMIT} -w 120\n{code}", "jobs")
    for job, text in (second, "b\n"), (first, "a\n"):
        kernel.ok(f"%lakeshore fetch {job} --force")
        assert [path.read_text() for path in shared.home("admin").glob("[0-9]*.out")] == [text] * 12
        kernel.ok(f"%lakeshore share {job}")
        assert Path(shared.shell("c", "fetch", job).stdout.strip(), "9.out").read_text() == text


@needs_sshd
def test_a_worker_that_can_use_the_directory_uses_the_files_in_place(shared, member):
    kernel, project = member("b", is_writable=True)
    with (project / "large.bin").open("wb") as file:
        file.truncate(300 * 1024**3)
    code = 'def f():\n    return os.getcwd(), Path("large.bin").stat().st_size\njob = f()'
    assert tuple(submit(shared, "b", kernel, code)[1]) == (str(project), 300 * 1024**3)
    (project / "large.bin").unlink()


@needs_sshd
def test_a_cell_gets_its_modules_and_files_and_returns_what_it_writes(member):
    kernel, project = member("a")
    (project / "reader.py").write_text("def read():\n    return open(__file__[:-9] + 'in.txt').read()")
    (project / "in.txt").write_text("text")
    kernel.ok("import reader", "here = Path.cwd()")
    kernel.ok(f"""{RUN}
(here / "out.txt").write_text(reader.read())
Path("large.bin").write_bytes(bytes(17 * 1024**2))""")
    assert (project / "out.txt").read_text() == "text"
    assert (project / "large.bin").is_symlink()
    assert kernel.ok("len(Path('large.bin').read_bytes())") == str(17 * 1024**2)
    assert kernel.ok("os.getcwd()") == repr(str(project))


@needs_sshd
@pytest.mark.long
@pytest.mark.parametrize("name", "ab")
def test_a_new_kernel_uses_an_earlier_job_until_its_input_changes(shared, member, name):
    _, project = member(name, is_writable=name == "b")
    cell = f"{RUN}\ntext = open('in.txt').read()\nwith open('out.txt', 'w') as f: f.write(text)"
    jobs = []
    for text in "one", None, "other":
        if text:
            (project / "in.txt").write_text(text)
        kernel = shared.notebook(name)
        kernel.reuses = True
        jobs.append(kernel.ok(f"os.chdir({str(project)!r})", cell, "_lakeshore"))
    assert jobs[0] == jobs[1] != jobs[2]
    assert (project / "out.txt").read_text() == "other"


@needs_sshd
@pytest.mark.long
def test_a_load_brings_the_files_of_the_best_job_of_a_sweep(member):
    kernel, project = member("a")
    (project / "in.txt").write_text("width")
    kernel.ok(f"""{RUN} --grid width=[4,8,2]
width = 1
Path("model.txt").write_text(f"{{Path('in.txt').read_text()}} {{width}}")
print(f"val_loss={{1 / width}}")""")
    kernel.ok("%lakeshore load --allow-pickled")
    assert (project / "model.txt").read_text() == "width 8"


@needs_sshd
@pytest.mark.long
def test_the_files_of_all_ranks_come_back(shared, member):
    kernel, project = member("a")
    (project / "in.txt").write_text("text")
    code = 'def f():\n    Path(os.environ["RANK"] + ".out").write_text(Path("in.txt").read_text())\njob = f()'
    submit(shared, "a", kernel, code, "--ranks 2 --wait")
    assert [(project / f"{rank}.out").read_text() for rank in (0, 1)] == ["text", "text"]


@needs_sshd
@pytest.mark.long
def test_an_editable_package_in_a_private_home_is_sent(shared, member):
    kernel, project = member("a")
    source, site = shared.home("a") / "repository", shared.home("a") / "site-packages"
    contents = {
        source / "mine/__init__.py": "",
        source / "mine/net.py": "import pathlib\ndef size():\n"
        "    return (pathlib.Path(__file__).parent / 'size.txt').read_text()",
        source / "mine/size.txt": "7",
        site / "__editable__.mine-1.pth": str(source),
        site / "mine-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: mine\nVersion: 1\n",
        site / "mine-1.dist-info/top_level.txt": "mine\n",
        site / "mine-1.dist-info/RECORD": "__editable__.mine-1.pth,,\n",
        site / "mine-1.dist-info/direct_url.json": f'{{"url": "{source.as_uri()}", '
        '"dir_info": {"editable": true}}',
    }
    for path, text in contents.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    kernel = shared.notebook("a")
    kernel.ok(f"import site; site.addsitedir({str(site)!r}); os.chdir({str(project)!r})", "import mine.net")
    assert submit(shared, "a", kernel, "def f():\n    return mine.net.size()\njob = f()")[1] == "7"
    assert submit(shared, "a", kernel, "job = mine.net.size()")[1] == "7"
    assert kernel.ok(f"{RUN}\nn = mine.net.size()", "n") == "'7'"


@needs_sshd
@pytest.mark.variants("editable-notebooks", "git-notebooks")
@pytest.mark.parametrize("folder", ["notebooks", "."])
@pytest.mark.parametrize("kind", ["editable", "git", "plain"])
def test_a_package_finds_the_data_and_the_outputs_of_its_repository(shared, member, kind, folder):
    _, project = member("a")
    environment = Editable(project)
    environment.write("train.py", TRAIN)
    repository = project / "repo"
    files = {"configs/base.json": "x", "data/rows.csv": "rows", ".gitignore": "data\nruns", "notebooks/a": ""}
    for name, text in files.items():
        write(repository / name, text)
    if kind == "git":
        commit(repository)
    kernel = shared.notebook("a", **({"python": environment.python} if kind == "editable" else {}))
    if kind != "editable":
        kernel.ok(f"import sys; sys.path.append({str(repository / 'src')!r})")
    kernel.ok(f"os.chdir({str(repository / folder)!r})", "from lab.train import count, main")
    assert submit(shared, "a", kernel, "job = count()")[1] == "rows"
    assert submit(shared, "a", kernel, "job = main('base')")[1] == "x"
    assert submit(shared, "a", kernel, "def f():\n    return main('base')\njob = f()")[1] == "xx"
    kernel.ok("%lakeshore fetch job")
    assert (repository / "runs/last.txt").read_text() == "xx"
    assert kernel.literal(f"{RUN}\ntext = main('base') + count()", "text") == "xxxrows"
    kernel.close()


@needs_sshd
@pytest.mark.variants("notebooks")
@pytest.mark.parametrize("folder", ["notebooks", "."])
def test_the_processes_of_a_job_find_the_data_of_its_package(shared, member, folder):
    _, project = member("a")
    kernel = shared.notebook("a", python=project_layout.create(project).python)
    project_layout.check(kernel, project / "repo" / folder, "--allow-pickled")
    project_layout.check_rerun(kernel, project / "repo", "--allow-pickled")
    kernel.close()


def test_owners_with_the_same_commit_do_not_share_its_directory(shared, tmp_path, monkeypatch):
    source = TRAIN.replace("def main", "from lakeshore import udf\n@udf(transport='ref')\ndef main")
    write(tmp_path / "src/same_commit/train.py", source)
    write(tmp_path / "src/same_commit/__init__.py", "")
    write(tmp_path / "configs/base.json", "x")
    write(tmp_path / ".gitignore", "__pycache__")
    commit(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "src")
    call = thunk(importlib.import_module("same_commit.train").main, "base")
    for name in "cd":
        job = shared.queue(name).submit(call)
        assert shared.queue(name).result(job, timeout=120) == "x"
    assert "wrote runs/last.txt in " in str(list(shared.queue("d").logs(job)))


def test_the_upload_of_a_repository_omits_excluded_files_and_credentials(shared, tmp_path, monkeypatch):
    for name in ("train.py", "patients/rows.csv"):
        write(tmp_path / name, "")
    commit(tmp_path)
    write(tmp_path / ".lakeshoreinclude", "!patients/")
    write(tmp_path / "credentials.json", "{}")
    monkeypatch.chdir(tmp_path)
    with pytest.warns(UserWarning, match="credentials.json"):
        stamp = shared.plane("c").push_code()
    archive, of_other = (get(shared.plane(name), stamp["storageName"], stamp["archiveKey"]) for name in "cd")
    assert of_other is None
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        assert files.getnames() == ["train.py"]


def test_a_shell_says_that_a_job_has_stored_no_files(shared):
    queue = shared.queue("c")
    queue.result(job := queue.submit(thunk(lambda: None)), timeout=120)
    assert "has stored no files from its directory" in " ".join(
        shared.shell("c", "fetch", job).stderr.split()
    )


def test_the_log_names_a_file_in_the_home_on_the_worker(shared):
    def save():
        for name in ("~/last.pt", "~/.cache-of-a-library"):
            Path(name).expanduser().write_text("")

    queue = shared.queue("c")
    queue.result(job := queue.submit(thunk(save)), timeout=120)
    assert "wrote ~/last.pt in your home directory on the worker" in str(list(queue.logs(job)))


@needs_sshd
def test_fetching_another_owners_job_keeps_the_own_file(shared, member):
    jobs = {}
    for name in "ab":
        kernel, project = member(name)
        code = f"def f():\n    Path('model.pt').write_text({name!r})\njob = f()"
        jobs[name], _ = submit(shared, name, kernel, code)
        kernel.ok("%lakeshore fetch job", "%lakeshore share job")
    assert "kept your version of model.pt" in kernel.run(f"%lakeshore fetch {jobs['a']}").text
    assert (project / "model.pt").read_text() == "b"
    kernel.ok(f"%lakeshore fetch {jobs['a']} --force")
    assert [(project / name).read_text() for name in ("model.pt", ".changed-model.pt")] == ["a", "b"]


@needs_sshd
def test_fetching_follows_the_removals_of_a_job_except_for_an_edited_file(shared, member):
    kernel, project = member("a")
    for name in ("a", "b"):
        write(project / "inbox" / name, name)
    code = """def drain():
    paths = sorted(Path("inbox").iterdir())
    return [path.unlink() or path.name for path in paths]
job = drain()"""
    assert submit(shared, "a", kernel, code)[1] == ["a", "b"]
    write(project / "inbox/b", "edited")
    text = kernel.run("%lakeshore fetch job").text
    assert "removed inbox/a" in text
    assert "removed inbox/b on the host. Your version differs" in text
    assert submit(shared, "a", kernel, code)[1] == ["b"]


@needs_sshd
@pytest.mark.long
def test_a_notebook_job_returns_its_files(shared, member):
    import nbformat

    kernel, project = member("a")
    (project / "in.txt").write_text("text")
    cell = nbformat.v4.new_code_cell("import shutil; shutil.copy('in.txt', 'out.txt')")
    nbformat.write(nbformat.v4.new_notebook(cells=[cell]), project / "whole.ipynb")
    code = "lakeshore.SyncQueue('gpu').submit(lakeshore.notebook_job('whole.ipynb'))"
    job = eval(kernel.ok("import lakeshore", code))
    shared.queue("a").result(job, timeout=120)
    assert shared.queue("a").fetch(job, "out.txt").read_text() == "text"


@needs_sshd
@pytest.mark.long
def test_the_checkpoint_of_a_cancelled_job_can_be_fetched(shared, member):
    kernel, project = member("a")
    code = 'import time\ndef f():\n    Path("last.pt").write_text("x")\n    time.sleep(600)\njob = f()'
    job = eval(kernel.ok(f"{SUBMIT}\n{code}", "job"))
    wait_until(lambda: shared.shell("a", "fetch", job, "last.pt").returncode == 0, 120)
    shared.plane("a").cancel(job)
    kernel.ok("%lakeshore fetch job")
    assert (project / "last.pt").read_text() == "x"


@pytest.mark.long
def test_the_files_of_a_killed_attempt_are_stored_by_the_next(shared):
    def train():
        if run.attempt == 1:
            Path("best.pt").write_text("x")
            os._exit(1)

    queue = shared.queue("c")
    job = queue.submit(thunk(train).with_options(retries=1, backoff=0))
    queue.result(job, timeout=120)
    assert queue.fetch(job, "best.pt").read_text() == "x"


def test_the_calls_of_two_owners_share_no_process_directory_or_key(shared, tmp_path):
    def train(name):
        paths = [Path("state.pt"), run.write("state")]
        for path in paths:
            if not path.exists():
                path.write_text(name)
        (tmp_path / name).touch()
        return ["state", vars(sys).setdefault("trained_by", name), *(path.read_text() for path in paths)]

    for name in "cd":
        assert call(shared, name, train, name) == ["state", name, name, name]
        assert (tmp_path / name).exists()
    assert [get(shared.plane(name), "files", "state") for name in "cde"] == [b"c", b"d", None]


@pytest.mark.long
@needs_sshd
def test_a_child_runs_in_the_project_of_its_parent(shared, member):
    kernel, project = member("a")
    (project / "in.txt").write_text("text")
    (project / "unsent.ipynb").touch()
    kernel.ok(f"from lakeshore import *; access = {[shared.url, shared.token('admin')]}")
    code = """def parent():
    queue = SyncQueue("gpu", dispatch=HttpDispatch(access[0], token=access[1]))
    return os.getcwd(), queue.submit(thunk(lambda: [os.getcwd(), Path("in.txt").read_text()]))
job = parent()"""
    _, (folder, child) = submit(shared, "a", kernel, code)
    assert shared.queue("c").result(child, timeout=120) == [folder, "text"]


@needs_sshd
def test_a_job_without_an_owner_gives_the_true_reason(shared, member):
    _, project = member("a")
    queue = shared.queue("admin")
    origin = {"folder": str(project), "machine": machine_id()}
    job = queue.submit(thunk(lambda: os.getcwd()).with_options(log=True).with_cfg(origin=origin))
    assert queue.result(job, timeout=120) == str(shared.home("service"))
    log = shared.shell("admin", "logs", job)
    assert f"{project} cannot be entered" in log.stdout + log.stderr


def test_a_call_gets_the_file_that_it_names(shared):
    Path("in.txt").write_text("text")
    assert call(shared, "d", lambda: Path("in.txt").read_text()) == "text"


def test_a_job_reads_its_owners_key_or_else_one_without_an_owner(shared):
    for name, key in ("admin", "both"), ("admin", "common"), ("d", "both"), ("d", "local"), ("c", "both"):
        put(shared.plane(name), "files", key, name.encode())
    for key in "local", "old":
        (shared.home("service") / key).write_text("root")
    found = call(
        shared, "d", lambda: [run.read(key).read_text() for key in ("both", "common", "local", "old")]
    )
    assert found == ["d", "admin", "d", "root"]
    assert get(shared.plane("admin"), "files", "both") == b"admin"


def test_a_worker_on_a_thread_gives_each_owner_a_process(shared):
    with shared.queue("service", "thread").worker(allow_pickled=True):
        queues = [shared.queue(name, "thread") for name in "ccd"]
        pids = [queue.result(queue.submit(thunk(lambda: os.getpid())), timeout=120) for queue in queues]
    assert os.getpid() not in pids
    assert pids[0] == pids[1] != pids[2]


def test_a_member_cannot_replace_the_files_or_the_code_of_others(shared):
    job = shared.queue("c", "by hand").submit(b"")
    worker = shared.plane("service")
    claim = job, worker.claim("by hand", "worker").fence
    archive = f"{hashlib.sha256(b'c').hexdigest()}.tar.gz"
    put(shared.plane("c"), "code", archive, b"c")
    put(worker, "files", "model", b"c", claim=claim)
    put(worker, "jobs", files.job_key(job, "model"), b"c", claim=claim)
    put(shared.plane("d"), "code", archive, b"d")  # each owner has their own archives
    assert get(worker._reading_for(job), "code", archive) == b"c"
    for storage, key, options in [
        ("files", "model", {"claim": claim}),
        ("jobs", files.job_key(job, "model"), {}),
    ]:
        with pytest.raises(DispatchError, match=r"cannot upload|is private"):
            put(shared.plane("d"), storage, key, b"d", **options)
        assert get(worker._reading_for(job), storage, key) == b"c"
    shared.plane("c").cancel(job)


@pytest.mark.long
def test_pruning_frees_only_the_files_of_deleted_jobs(shared):
    def write(name):
        Path(f"{name}.pruned").write_text(name)
        run.write(f"{name}.pruned").write_text(name)
        return run.invocation_id, f"{name}.pruned"

    jobs = {name: call(shared, name, write, name)[0] for name in "efg"}
    for name in "ef":
        shared.plane(name).delete([jobs[name]])
    assert shared.shell("e", "prune", "--files", "--yes").returncode == 0
    assert [get(shared.plane(name), "files", f"{name}.pruned") for name in "efg"] == [None, b"f", b"g"]
    env = os.environ | shared.env("service") | {"LAKESHORE_CLIENT_TOKEN": shared.token("admin")}
    subprocess.run([*CLI, "prune", "--files", "--yes"], env=env, check=True)
    assert [path.name for path in shared.home("service").rglob("*.pruned")] == ["g.pruned"] * 2


def test_a_wait_is_no_attempt_and_leaves_no_error(shared):
    job = shared.queue("c", "waits").submit(b"")
    worker = shared.plane("service")
    fence = worker.claim("waits", "worker").fence
    worker.nack(job, "worker", error={"type": WAITS, "message": "a reason"}, delay=0.01, fence=fence)
    assert reason_to_wait(worker.get(job)["error"]) == "a reason"
    assert worker.claim("waits", "worker", wait=60).attempt == 1
    assert worker.get(job)["error"] is None
    shared.plane("c").cancel(job)


@needs_sshd
@pytest.mark.long
def test_a_job_follows_a_deletion_or_a_rollback_of_the_versions_that_came_back(shared, member):
    kernel, project = member("a")
    code = """def train():
    epoch = int(Path("ckpt/last").read_text()) + 1 if Path("ckpt").exists() else 1
    Path("ckpt").mkdir(exist_ok=True)
    Path("ckpt/last").write_text(str(epoch))
    return epoch
job = train()"""
    first, _ = submit(shared, "a", kernel, code, "--wait")
    for _ in range(2):
        assert submit(shared, "a", kernel, code, "--wait")[1] == 2
        kernel.ok(f"%lakeshore fetch {first}")
    shutil.rmtree(project / "ckpt")
    assert [submit(shared, "a", kernel, code)[1] for _ in range(2)] == [1, 2]
    assert [path.read_text() for path in shared.home("service").rglob("discarded/**/last")] == ["2", "2"]


@pytest.mark.long
def test_a_shell_fetches_a_directory_or_all_files(shared, tmp_path):
    def write():
        Path("out/deep").mkdir(parents=True)
        for name in "out/deep/a", "outer":
            Path(name).write_text("x")
        return run.invocation_id

    def fetched(*words):
        done = shared.shell("c", "fetch", job, *words)
        assert (done.returncode, done.stderr) == (0, "")
        top = Path(done.stdout.strip())
        return sorted(str(path.relative_to(top)) for path in top.rglob("*") if path.is_file())

    job = call(shared, "c", write)
    assert fetched("out") == fetched("out/", str(tmp_path)) == ["deep/a"]
    assert fetched() == fetched(".", "all") == ["out/deep/a", "outer"]


@needs_sshd
@pytest.mark.long
def test_the_advice_for_the_pending_file_of_a_pruned_job_works(shared, member):
    kernel, _ = member("a")
    code = 'def f():\n    return Path("large.bin").write_bytes(bytes(17 * 1024**2))\njob = f()'
    job, n_bytes = submit(shared, "a", kernel, code, "--wait")
    shared.plane("admin").tag(job, remove=["unfetched"])
    shared.plane("admin").delete([job])
    told = str(kernel.run("open('large.bin')"))
    assert "touch -c FILE" in told
    assert "lakeshore fetch" not in told
    kernel.ok(f"{RUN}\n!touch -c large.bin")
    assert kernel.ok("len(Path('large.bin').read_bytes())") == str(n_bytes)

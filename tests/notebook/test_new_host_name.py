"""Jobs keep their files and their reuse in a new container, which has the same home and another name."""

import os
import shutil
import subprocess
import sys

import pytest
from support.cells import COUNT, RUN
from support.long_form import LONG
from support.projects import project
from support.waiting import wait_until

pytestmark = pytest.mark.slow

NAMED = "import os, socket\nsocket.gethostname = lambda name=os.environ['CONTAINER']: name\n"
WRITES = RUN + COUNT + "total = sum(map(int, open('data.txt').read().split()))"
LOOP = f"""{RUN}for n in range(6):
    if n == 3 and socket.gethostname() == 'first':
        open('reached', 'w').close()
        time.sleep(300)
    with open('rows.txt', 'a') as file:
        file.write(str(n))"""
WAITS = """%%lakeshore submit later --name waiting
def read():
    return open('data.txt').read()

inv = read()"""


def container(root, name):
    """Return the variables of a new container. The names of this boot are forgotten, as they are in one."""
    packages = root / "site-packages"
    packages.mkdir(exist_ok=True)
    (packages / "sitecustomize.py").write_text(NAMED)
    for names in filter(os.path.isfile, root.glob("home/machines/*")):
        names.unlink()
    notebook = str(root / "project" / "train.ipynb")
    return {"PYTHONPATH": str(packages), "CONTAINER": name, "JPY_SESSION_NAME": notebook}


def command(root, variables, *arguments, cwd=None):
    env = {**os.environ, **variables, "LAKESHORE_HOME": str(root / "home")}
    words = [sys.executable, "-m", "lakeshore.cli", *arguments]
    return subprocess.run(words, env=env, cwd=cwd, check=True, capture_output=True, text=True).stdout


@pytest.mark.parametrize("release", ["this", "earlier"] if LONG else ["earlier"])
def test_a_new_container_continues_where_the_old_one_stopped(tmp_path, release):
    set_up = "%env LAKESHORE_SNAPSHOT_EVERY=0\nimport socket, time"
    with project(tmp_path, reuses=True) as start:
        first = container(tmp_path, "first")
        k = start(**first)
        (k.folder / "data.txt").write_text("3 4")
        k.ok(set_up, WAITS, WRITES)
        k.send(LOOP, allow_stdin=True)
        k.wait_for("reached")
        k.close()
        command(tmp_path, first, "worker", "stop", "--now")
        if release == "earlier":  # it has kept no list
            shutil.rmtree(tmp_path / "home" / "machines" / "same-files")

        second = container(tmp_path, "second")
        k = start(**second)
        assert k.ok(set_up, WRITES, "total") == "7"
        assert (k.folder / "runs").read_text() == "x"
        k.ok(LOOP)
        assert (k.folder / "rows.txt").read_text() == "012345"
        command(tmp_path, second, "worker", "start", "--queue", "later", "--once", cwd=tmp_path)
        assert k.ok("import lakeshore", "%lakeshore result waiting") == "'3 4'"
        k.close()

        third = start(**container(tmp_path, "third"))
        assert third.ok("%lakeshore load", "n") == "5"


@pytest.mark.long
def test_a_job_whose_directory_is_gone_says_so_and_leaves_other_projects_alone(tmp_path):
    writes = WAITS.replace("'data.txt').read()", "'out.txt', 'w').close()")
    for name in ("moved/train.ipynb", "other/report.ipynb"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    with project(tmp_path) as start:
        k = start(JPY_SESSION_NAME=str(tmp_path / "project" / "gone" / "train.ipynb"))
        k.ok("!mkdir gone\n%cd gone", *(writes.replace("waiting", name) for name in ("first", "second")))
        k.ok("%cd ..\n!rmdir gone")
        for name in ("moved", "other"):
            command(tmp_path, {}, "worker", "start", "--queue", "later", "--once", cwd=tmp_path / name)
        (displaced,) = tmp_path.glob("home/displaced/*")
        assert set(tmp_path.glob("**/out.txt")) == {tmp_path / "moved/out.txt", displaced / "out.txt"}
        note = f"{k.folder / 'gone'} no longer exists, so this job runs in "
        assert f"{note}{tmp_path / 'moved'}" in k.run("%lakeshore logs first").text
        assert f"{note}{displaced}" in k.run("%lakeshore logs second").text


@pytest.mark.long
def test_a_worker_with_other_files_says_where_a_job_writes(tmp_path):
    far = tmp_path / "far"
    far.mkdir()
    connect = f"import lakeshore\nplane = lakeshore.Dispatch({str(tmp_path / 'jobs.sqlite')!r})\n"
    serve = [sys.executable, "-c", connect + "lakeshore.run_worker(lakeshore.SyncQueue('q', dispatch=plane))"]
    env = {**os.environ, **container(tmp_path, "gpubox"), "LAKESHORE_HOME": str(far / "home")}
    with project(tmp_path) as start, subprocess.Popen(serve, cwd=far, env=env) as worker:
        try:
            k = start()
            k.ok(connect + "lakeshore.planes.default.set_default_plane(plane)")
            wait_until(lambda: k.ok("len(plane.workers('q'))") == "1")
            note = f"writes its files in {far} on gpubox"
            k.ok("%%lakeshore submit q --wait --name first\ndef one():\n    return 1\n\ninv = one()")
            assert note in k.run("%lakeshore logs first").text
            assert note not in k.run(RUN + "x = 1").text
            assert k.run(RUN + "for name in 'ab':\n    open(name, 'w').close()").text.count(note) == 1
        finally:
            worker.terminate()

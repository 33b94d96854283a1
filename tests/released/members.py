"""What 6808327e added to stores: owners and tokens, each job's version of a file, and a call's snapshot.

``members.tar.gz`` has the home and the project in which that release left this work:

- The jobs ``first`` and ``second`` have each written their name to ``run.write("model.txt")``.
- ``count`` is a generator with ``resume=True``. It yields "before" and fails at the fourth of five steps,
  unless the file ``repaired`` exists. Then it yields "after".
- The member ``a`` has queued ``pow(2, 10)`` as ``owned``. The member ``b`` has a token too.

``python members.py DIR`` finishes this work in a copy. Every later release prints ``DIR/members.txt``.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from lakeshore import HttpDispatch, SyncQueue, run_worker
from lakeshore.errors import DispatchError
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

TOP = Path("/tmp/lakeshore-released-members")
"""A snapshot belongs to its directory, so the archive is unpacked where it was made."""


def read_files(q, ids):
    print("> files:", [Path(q.fetch(ids[name], "model.txt")).read_text() for name in ("first", "second")])


def resume_call(q, job):
    (TOP / "repaired").touch()
    requeue = [sys.executable, "-m", "lakeshore.cli", "requeue", job, "--resume"]
    subprocess.run(requeue, stdout=subprocess.DEVNULL, check=True)
    run_worker(q, once=True, log=False)
    print("> resumed:", list(q.stream(job)))


def finish_owned(team, job, tokens):
    with background(create_app(team.plane, Options())) as url:
        owner, other = (HttpDispatch(url, token=tokens[user]) for user in "ab")
        with contextlib.closing(owner), contextlib.closing(other):
            with contextlib.suppress(DispatchError):
                other.cancel(job)
            row = owner.get(job)
    print("> after another member's cancel:", row["owner"], row["state"])
    run_worker(team, once=True, log=False)
    print("> owned:", team.result(job))


if __name__ == "__main__":
    [folder] = sys.argv[1:]
    shutil.rmtree(TOP, ignore_errors=True)  # an interrupted run leaves it behind
    TOP.mkdir(parents=True)
    subprocess.run(["tar", "-xf", Path(folder, "members.tar.gz"), "--no-same-owner", "-C", TOP], check=True)
    (TOP / "home").chmod(0o700)
    os.chdir(TOP / "project")
    os.environ.update(LAKESHORE_HOME=str(TOP / "home"), LAKESHORE_SNAPSHOT_EVERY="0")
    try:
        ids, tokens = json.loads((TOP / "made.json").read_text())
        read_files(SyncQueue("gpu"), ids)
        resume_call(SyncQueue("gpu"), ids["count"])
        finish_owned(SyncQueue("team"), ids["owned"], tokens)
    finally:
        os.chdir("/")
        shutil.rmtree(TOP)

"""The environment variables of a lab machine's workers."""

import os
import subprocess

import psutil
import pytest
from support.stored_texts import assert_not_stored
from support.waiting import wait_until

from lakeshore import DispatchError, SyncQueue, thunk

pytestmark = pytest.mark.slow


@pytest.fixture
def at_login(lab):
    """Return a function that sets what the far user's shell runs at login."""
    yield lambda text: (lab.home / ".bashrc").write_text(f"export SESSION=$$\n{text}\n")
    (lab.home / ".bashrc").unlink(missing_ok=True)


def run(q, function, *arguments):
    return q.result(q.submit(thunk(function, *arguments)), timeout=120)


def test_connect_picks_up_a_changed_login_and_keeps_the_workers_otherwise(lab, connect, at_login, capsys):
    def wait(path):
        import os
        import time

        yield
        while not os.path.exists(path):
            time.sleep(0.02)
        return os.environ["CHANGED"]

    def queue():
        return SyncQueue("login", dispatch=connect(queue="login"))

    at_login("export CHANGED=old REMOVED=1")
    pid = run(queue(), os.getppid)
    capsys.readouterr()
    lab.cut()
    q = queue()
    assert run(q, os.getenv, "CHANGED") == "old"
    assert psutil.pid_exists(pid) and "new workers" not in capsys.readouterr().err

    running = q.submit(thunk(wait, str(lab.home / "login")))
    next(q.stream(running, timeout=120))
    at_login("export CHANGED=new HUB_TOKEN=$(echo 7e5a1c-nigol | rev) ODD=$'\\xff'")
    q = queue()
    assert "new workers" in capsys.readouterr().err
    command = '[ "$HUB_TOKEN" = "$(echo 7e5a1c-nigol | rev)" ] && echo $CHANGED ${REMOVED-gone}'
    assert run(q, subprocess.getoutput, command) == "new gone"
    (lab.home / "login").touch()
    assert q.result(running, timeout=120) == "old" and q.plane.get(running)["fence"] == 1
    files = [*lab.agent.glob("*.json"), lab.agent / "logs", lab.agent / "owners", lab.agent / "stores"]
    assert_not_stored(files, "login-c1a5e7", control="new gone")


@pytest.mark.long
def test_setup_prepares_the_workers_without_slurm(lab, connect):
    (lab.home / "env.sh").write_text("echo loading; export FROM_SETUP='a b' CUDA_VISIBLE_DEVICES=1")
    q = SyncQueue("setup", dispatch=connect(queue="setup", setup="source env.sh"))
    assert run(q, subprocess.getoutput, "echo $FROM_SETUP $CUDA_VISIBLE_DEVICES") == "a b 1"

    (agent,) = lab.agents()
    agent.kill()
    wait_until(lambda: agent not in lab.agents())
    assert run(SyncQueue("after-restart"), os.getenv, "FROM_SETUP") == "a b"

    with pytest.raises(DispatchError, match="status 3: cuda/99 is unknown"):
        connect(setup="echo cuda/99 is unknown >&2; (exit 3); true")
    assert run(SyncQueue("setup", dispatch=connect(queue="setup")), os.getenv, "FROM_SETUP") is None

"""Generated cells give the variables, files and output of a plain run, wherever their job is killed."""

import contextlib
import os
import random
import shutil
import signal
import threading
import time

import pytest
from support.cells import RUN
from support.generated_loops import RESULT, START, generate
from support.long_form import LONG, new_seeds
from support.projects import project
from support.resuming import ALWAYS

SEEDS = new_seeds(60) if LONG else range(3)
EFFECTS = (
    "print('{name}', {value}, total)",
    "print({value}, end=' ')",
    "with open('out/{name}.log', 'a') as log: log.write(f'{{total}}\\n')",
    "print({value}, file=kept)",
    "pathlib.Path('out/last').write_text(str(total))",
    "beat()",
)
BEAT = """
import os, pathlib
log = None
def beat():
    os.mkdir(f"beats/{os.getpid()}-{os.urandom(6).hex()}")
"""


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with project(tmp_path_factory.mktemp("generated")) as start:
        yield start(**ALWAYS)


def _run(notebook, definitions, cell):
    """Return the variables, the files and the visible output that a cell leaves."""
    for folder in (notebook.folder / "out", notebook.folder / "beats"):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
    notebook.ok("%reset -f", START, BEAT, definitions)
    seen = notebook.run(cell)
    assert seen.error is None, seen.text
    shown = ""
    for kind, content in seen.outputs:
        shown = "" if kind == "clear_output" else shown + content.get("text", "")
    files = {path.name: path.read_text() for path in (notebook.folder / "out").iterdir()}
    return notebook.ok(f"repr(({RESULT}))"), files, shown


@contextlib.contextmanager
def _killing(beats, kernel_pid, rng, n_beats):
    """Kill the job shortly after three of its beats. It spends most of its time in snapshots."""
    killed = []
    done = threading.Event()

    def kill():
        for count in sorted(rng.sample(range(1, n_beats), 3)):
            while not done.wait(0.002):
                with contextlib.suppress(FileNotFoundError):
                    pids = [int(name.partition("-")[0]) for name in os.listdir(beats)]
                    alive = set(pids) - {kernel_pid, *killed}
                    if alive and len(pids) >= count:
                        time.sleep(rng.random() * 0.02)
                        killed.append(alive.pop())
                        os.kill(killed[-1], signal.SIGKILL)
                        break

    thread = threading.Thread(target=kill)
    thread.start()
    try:
        yield killed
    finally:
        done.set()
        thread.join()


@pytest.mark.variants(first=1)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_killed_cell_leaves_what_a_plain_one_does(notebook, seed):
    definitions, body = generate(seed, EFFECTS, room=2)
    cell = f"kept = open('out/kept', 'w')\n{body}kept.close()"
    expected = _run(notebook, definitions, cell)
    beats = notebook.folder / "beats"
    n_beats = len(list(beats.iterdir()))
    with _killing(beats, notebook.manager.provisioner.pid, random.Random(seed), n_beats) as killed:
        found = _run(notebook, definitions, RUN.replace("\n", " --retries 5\n") + cell)
    assert killed
    assert found == expected, f"{definitions}\n{cell}"

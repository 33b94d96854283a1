"""Store queued calls with every part that `lakeshore.calls.earlier` reads.

``python -m released.make_calls DIR`` wrote ``DIR/calls.tar.gz``, once, with 1aec0384. It needs `support` of
that commit. The archive has only the store. `test_queued_calls.py` runs its jobs with today's code.
"""

import os
import shutil
import signal
import sys
import tarfile
from pathlib import Path

from support.editable import Editable
from support.processes import stop_workers

TOP = Path("/tmp/lakeshore-released-calls")
"""A snapshot and a connection belong to their directories, so the archive is unpacked where it was made."""
FILES = {
    "neighbor.py": """SCALE, UNSENT = 1, 'from the source'
class Scaler:
    def __init__(self, offset): self.offset = offset
    def apply(self, x): return SCALE * x + self.offset
""",
    "late.py": "import neighbor\ndef read():\n    return getattr(neighbor, 'UNSENT'.upper())\n",
}
RATES = """RATE, NAMES, LOCK = 1, [], None
def set_up(name):
    global LOCK
    import threading
    LOCK = threading.Lock()
    NAMES.append(name)
def current():
    return RATE, NAMES, LOCK is not None
"""
NOTEBOOK = [
    "import logging, os, pickle, sqlite3, warnings\nimport numpy as np",
    "import lab.rates, lakeshore, neighbor",
    "from neighbor import Scaler\nneighbor.SCALE, lab.rates.RATE = 10, 0.5\nscaler = Scaler(3)",
    "lab.rates.set_up('warm')",
    "os.environ['STAGE'] = 'tuning'\nnp.set_printoptions(precision=2)",
    "warnings.filterwarnings('error', 'old')",
    "logging.basicConfig(level=logging.INFO, format='<%(levelname)s> %(message)s')",
    "db = sqlite3.connect('../rows.db')",
    "class Point:\n    def __init__(self, x): self.x = x\nclass Spare:\n    size = 4",
    "point, saved = Point(2), pickle.dumps(Spare())",
    """def modules(scaler):
    import late
    return scaler.apply(2), isinstance(scaler, Scaler), late.read()
def classes(point):
    return type(pickle.loads(pickle.dumps(point))) is Point, Point(point.x + 1)
def spare():
    return pickle.loads(saved).size
def settings():
    logging.info('logged')
    try:
        warnings.warn('old')
    except UserWarning:
        return os.environ['STAGE'], str(np.array([1 / 3]))
def client():
    return db.execute('SELECT 7').fetchall()
def nightly():
    return scaler.apply(1), os.environ['STAGE']
def steps():
    attempts, own = '', Scaler(0)
    for n in range(4):
        first = os.path.isdir('../making')
        if n == 2 and first: os._exit(1)
        attempts += 'A' if first else 'b'
        own.offset += 1
    return attempts, own.apply(1), type(own) is Scaler""",
]
CALLS = {
    "modules": "job = modules(scaler)",
    "editable": "job = lab.rates.current()",
    "classes": "job = classes(point)",
    "spare": "job = spare()",
    "settings": "job = settings()",
    "client": "job = client()",
    "whole": "scaled = [scaler.apply(n) for n in range(2)]\nmade = Scaler(5)\nsum(scaled)",
}


def store():
    lab = Editable(TOP / "editable")
    lab.write("rates.py", RATES)
    for name, text in FILES.items():
        (TOP / "project" / name).write_text(text)
    with lab.kernel(TOP / "project", TOP / "home") as kernel:
        assert kernel.ok("import lakeshore\nlakeshore.__version__") == "'0.6.0'"
        kernel.ok(*NOTEBOOK, "%lakeshore worker start q --detach")
        kernel.ok("%%lakeshore submit q -q --name resumed --resume --retries 0\njob = steps()")
        assert kernel.run("%lakeshore result resumed").status == "error"
        stop_workers(TOP / "home")
        kernel.ok(*(f"%%lakeshore submit q -q --name {name}\n{cell}" for name, cell in CALLS.items()))
        kernel.ok(
            "lakeshore.SyncQueue('q').schedule(lakeshore.thunk(nightly), '0 3 29 2 *', name='nightly')",
            "future = lakeshore.Executor('q').submit(scaler.apply, 4)",
            "import time\nwhile lakeshore.SyncQueue('q').count('queued') < 8: time.sleep(0.1)",
        )
        kernel.signal(signal.SIGKILL)  # an exit would wait for the task


if __name__ == "__main__":
    archive_path = Path(sys.argv[1], "calls.tar.gz").resolve()
    for name in ("home", "project", "making"):
        (TOP / name).mkdir(mode=0o700, parents=True)
    os.environ.update(LAKESHORE_HOME=str(TOP / "home"), LAKESHORE_SNAPSHOT_EVERY="0")
    store()
    with tarfile.open(archive_path, "w:gz") as archive:
        for name in ("dispatch.sqlite", "dispatch.sqlite-wal", "dispatch.sqlite-content"):
            if (TOP / "home" / name).exists():
                archive.add(TOP / "home" / name, f"home/{name}")
    shutil.rmtree(TOP)

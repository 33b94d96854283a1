"""Jobs on Windows, which has other file locks, keep their versions of a key."""

from support.windows_python import needs_windows, run_python

pytestmark = needs_windows

SCRIPT = """
import _winapi, time
from pathlib import Path
from lakeshore import SyncQueue, run, thunk

vars(_winapi).pop("CopyFile2", None)  # Wine 8 lacks it, and `shutil` can do without

def train(text):
    run.write("out/model").write_text(text)
    Path(text).touch()
    while not (Path("a").exists() and Path("b").exists()):
        time.sleep(0.02)
    return "out/model"

q = SyncQueue("gpu")
jobs = [q.submit(thunk(train, text)) for text in "abcd"]
with q.worker(concurrency=2):
    keys = [q.result(job, timeout=120) for job in jobs]
print("fetched", "".join(q.fetch(job, key).read_text() for job, key in zip(jobs, keys)))
"""


def test_each_job_has_its_version(tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "script.py").write_text(SCRIPT)
    _, output = run_python(folder, "script.py")
    assert "fetched abcd" in output, output

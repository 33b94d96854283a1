"""What a job has produced is private, is counted, and stays until a command deletes it."""

import os
import stat
import time

from support.projects import project

WRITES = """%%lakeshore submit gpu -q --wait
from lakeshore import run
def train():
    run.write("weights.txt").write_text("1")
    open("notes.txt", "w").write("2")
    run.log({f"class_{n}": 0.5 for n in range(100)}, val_acc=0.75)
    return "weights.txt"
job = train()"""


def test_files_stay_private_and_only_go_with_their_jobs(tmp_path):
    home = tmp_path / "store"
    home.mkdir()
    home.chmod(0o755)
    with project(tmp_path) as start:
        k = start(LAKESHORE_HOME=str(home))
        k.ok("%lakeshore worker start gpu", WRITES)
        assert k.ok("table = %lakeshore table job", "table['val_acc'].tolist()") == "[0.75]"
        k.ok("%%lakeshore run gpu --grid w=[4,8]\nw = 2\nwith open('model.txt', 'w') as f: print(w, file=f)")
        k.ok("ids = list(_lakeshore)", "%lakeshore wait ids")
        modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in home.iterdir() if path.is_dir()}
        assert modes.keys() >= {"lakeshore-outputs", "job-files", "records"}
        assert [name for name, mode in modes.items() if mode != 0o700] == []

        folders = [file.parent for file in home.glob("job-files/jobs/*/running")]
        for folder in folders:
            os.utime(folder, (time.time() - 31 * 86400,) * 2)
        k.ok("%%lakeshore run gpu --grid v=[1,2]\nv = 0\nprint(v)", "%lakeshore wait _lakeshore")
        assert k.ok("%lakeshore load {ids[1]}", "w, int(open('model.txt').read())") == "(8, 8)"
        for command in ("status", "doctor"):
            assert "versions of files" in k.run(f"%lakeshore {command}").text

        k.ok("%lakeshore delete ids job --yes")
        assert len(folders) == 3
        assert not any(folder.exists() for folder in folders)

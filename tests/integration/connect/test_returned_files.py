"""What a job does to files on the host is what plain cells see."""

import contextlib

import pytest

from tests.integration.connect.test_files import SECONDS, ConnectedFolder, notebook  # noqa: F401 - a fixture

# ruff: noqa: F811 - as above

CHANGING = """\
import os, shutil
open("scores.csv", "w").write("0.9")
!echo second >>log.txt
os.replace("draft.txt", "final.txt")
shutil.rmtree("old")
os.makedirs("plots/empty")
for n in range(300):
    open(os.path.join("plots", str(n)), "w").write(str(n))
open("../beyond.txt", "w").close()
"""


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_changes_come_back_however_the_job_ends(notebook):
    notebook.write({"scores.csv": "0.5", "log.txt": "first\n", "draft.txt": "text", "old/a.txt": "a"})
    assert "../beyond.txt on the host" in notebook.run(CHANGING)
    expected = {"scores.csv": "0.9", "log.txt": "first\nsecond\n", "final.txt": "text"}
    assert files_in(notebook.folder) == expected | {f"plots/{n}": str(n) for n in range(300)}
    assert (notebook.folder / "plots/empty").is_dir() and not (notebook.folder / "old").exists()
    assert not (notebook.folder / "../beyond.txt").exists()
    notebook.forget()
    assert "attached to job" in notebook.run(CHANGING)

    cancel = "lakeshore.SyncQueue('gpu').cancel(lakeshore.run.invocation_id); time.sleep(600)"
    for n, ending in enumerate(("1 / 0", cancel, "os.kill(os.getpid(), 9)")):
        cell = f"import lakeshore, os, time\n!echo {n} >scores.csv\n{ending}"
        assert notebook.kernel.run(f"%%lakeshore run gpu\n{cell}").status == "error"
        assert (notebook.folder / "scores.csv").read_text() == f"{n}\n"
    notebook.ok("%%lakeshore submit gpu --cell -w\nopen('scores.csv', 'w').write('submitted')")
    assert (notebook.folder / "scores.csv").read_text() == "submitted"


LARGE = """\
import os
os.makedirs("out", exist_ok=True)
os.makedirs("more", exist_ok=True)
for name in ("a.bin", "b.bin", "c.bin", "d.bin", "e.bin", "out/f.bin", "more/g.bin"):
    with open(name, "wb") as file:
        file.write(b"new")
        file.truncate(17 * 2**20)
del file
"""


@pytest.mark.long
def test_a_large_file_is_downloaded_when_a_cell_needs_it(notebook, home):
    def pending():
        return "".join(sorted(path.stem for path in notebook.folder.rglob("*.bin") if path.is_symlink()))

    notebook.write({"a.bin": "old"})
    assert "when a cell uses it" in notebook.run(LARGE)
    notebook.ok("import os, pathlib\nOUT = pathlib.Path('out')\n!ls -l a.bin")
    notebook.forget()
    assert "attached to job" in notebook.run(LARGE)
    assert pending() == "abcdefg"
    assert "new" in notebook.ok("!head -c 3 a.bin")
    assert str(17 * 2**20) in notebook.ok("os.path.getsize('B.BIN'.lower())")
    assert "'new'" in notebook.ok("open('C.BIN'.lower()).read(3)")
    assert "new" in notebook.ok("!head -c 3 {OUT}/*")
    assert "[True]" in notebook.ok("[entry.is_file() for entry in os.scandir('more')]")
    assert pending() == "de"
    notebook.forget()
    assert "attached to job" in notebook.run(LARGE)

    restarted = ConnectedFolder(home, notebook.folder.parent / "other")
    with contextlib.closing(restarted.kernel):
        restarted.ok("%load_ext lakeshore")
        reply = restarted.kernel.run("open('../project/d.bin')")
        assert reply.error == "FileNotFoundError"
        assert f"%lakeshore fetch {notebook.value('_lakeshore')[-8:]}" in reply.static_text
        restarted.ok("open('../project/d.bin', 'w').write('mine')")
    assert "--force" in notebook.ok("%lakeshore fetch _lakeshore")
    assert (pending(), (notebook.folder / "d.bin").read_text()) == ("", "mine")

"""A host finds a file under each name under which a Mac finds it."""

import ast
import contextlib
import os
import shutil
import sqlite3
import unicodedata

import pytest
from support.folding_disk import folding
from support.lab_machine import SYSTEM_PYTHON
from support.unusual_names import SCREENSHOT
from support.waiting import wait_until

from lakeshore.base.file_names import ignores_case
from lakeshore.shipping.moved_paths import Move
from lakeshore.shipping.shipment import Shipment
from tests.kernel.conftest import far_notebook, folder, lab, lab_machine  # noqa: F401 - fixtures

# ruff: noqa: F811 - as above

pytestmark = pytest.mark.timeout(900)

RUN = "%%lakeshore run gpu\n"
DECOMPOSED = unicodedata.normalize("NFD", "Été/données.csv")
FILES = {
    "data/train.csv": "rows",
    "data/deep/Test.CSV": "deep",
    "Results/log.csv": "old\n",
    "Old.txt": "",
    "best.txt": "1",
    DECOMPOSED: "accents",
    SCREENSHOT: "pixels",
    "Figs/a.txt": "",
    "Ckpt/old.txt": "",
    "Notes.txt": "a",
}
LOOKS = {
    "os.path.exists('Data/train.csv')": True,
    "os.path.exists('Data/other.csv')": False,
    "os.path.isdir('DATA')": True,
    "open('Data/Train.csv').read()": "rows",
    "open('été/données.csv').read()": "accents",
    "(Path('Data') / 'DEEP' / 'test.csv').read_text()": "deep",
    "Path('data/train.csv'.upper()).resolve().read_text()": "rows",
    "os.path.getsize('Data/train.csv')": 4,
    "sorted(os.listdir('Data'))": ["deep", "train.csv"],
    "glob.glob('Data/*.csv')": ["Data/train.csv"],
    "[each.name for each in Path('Data').glob('*.csv')]": ["train.csv"],
    "[names for _, _, names in os.walk('DATA')]": [["train.csv"], ["Test.CSV"]],
    "len(glob.glob('*/*.csv'))": 3,
    "Path(shutil.copy2('Data/train.csv', tempfile.mkdtemp())).read_text()": "rows",
    f"open('{SCREENSHOT}').read()": "pixels",
    "sorted(os.listdir(shutil.copytree('Data', tempfile.mkdtemp() + '/copy')))": ["deep", "train.csv"],
    "os.popen('cat Data/Train.csv').read()": "rows",
    "os.listdir('data/deep')": ["Test.CSV"],
}
LOOK = f"import glob, os, shutil, tempfile\nfrom pathlib import Path\nseen = [{', '.join(LOOKS)}]"
WRITE = f"""\
import glob, os, shutil, subprocess
if not os.path.exists("results"):
    os.makedirs("results")
subprocess.run("echo weights > results/model.pt", shell=True, check=True)
with open("results/log.csv", "a") as log:
    log.write("new\\n")
os.remove("old.txt")
with open("draft", "w") as draft:
    draft.write("2")
os.replace("draft", "Best.txt")
with open("small {SCREENSHOT}", "w") as small:
    small.write("small")
subprocess.run("printf b >> notes.txt", shell=True, check=True)
os.makedirs("figs", exist_ok=True)
assert glob.glob("figs/*.txt") == ["figs/a.txt"]
os.makedirs("ckpt", exist_ok=True)
shutil.rmtree("ckpt")
assert not {{"ckpt", "Ckpt", "figs", "old.txt"}} & set(os.listdir())
os.makedirs("ckpt")
assert os.listdir("ckpt") == os.listdir("Ckpt") == []
os.makedirs("out")
assert os.listdir("OUT") == []
seen = open("results/log.csv").read()
"""
LATER = """\
import contextlib, sqlite3
with open("results/LOG.csv", "a") as log:
    log.write("last\\n")
with contextlib.closing(sqlite3.connect("Runs.db".upper())) as runs:
    assert runs.execute("select * from runs").fetchall() == []
os.system("printf plot > fi''gs/b.txt; printf new > NO''TES.txt")  # only the shell sees these names
"""
WRITTEN = {
    "Results/log.csv": "old\nnew\n",
    "Results/model.pt": "weights\n",
    "best.txt": "2",
    "Notes.txt": "ab",
    f"small {SCREENSHOT}": "small",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture
def mac(folder):
    with folding(folder):
        write(folder, FILES)
        yield folder


def check(nb, folder, header):
    """Compare the cells on the host with what they do on the laptop."""
    seen = nb.run(header + LOOK)
    assert seen.error is None, seen.text
    assert "the same path on your machine" in seen.text
    assert dict(zip(LOOKS, ast.literal_eval(nb.ok("seen")), strict=True)) == LOOKS

    nb.ok(header + WRITE)
    assert nb.ok("seen") == repr("old\nnew\n")
    wait_until(lambda: all((folder / name).exists() for name in WRITTEN), timeout=60)
    wait_until(lambda: {name: (folder / name).read_text() for name in WRITTEN} == WRITTEN, timeout=60)
    wait_until(lambda: not any((folder / name).exists() for name in ("Old.txt", "Ckpt/old.txt")), timeout=60)

    with contextlib.closing(sqlite3.connect(folder / "Runs.db")) as runs:
        runs.execute("create table runs(loss)")
    later = nb.run(header + LATER)
    assert later.error is None, later.text
    assert not header or "Notes.txt (the job wrote NOTES.txt)" in later.text
    wait_until(lambda: (folder / "Figs/b.txt").exists(), timeout=60)
    wait_until(lambda: (folder / "Results/log.csv").read_text() == "old\nnew\nlast\n", timeout=60)
    assert (folder / "Notes.txt").read_text() == "ab"
    assert not [path for path in folder.rglob("*") if path.is_symlink() or path.name.startswith(".changed-")]


def link_to(folder):
    """Return the path of a directory through a link to its parent, as that of ``~/Dropbox`` is."""
    link = folder.parent.with_name(f"{folder.parent.name} Dropbox (Personal)")
    link.symlink_to(folder.parent)
    return link / folder.name


@pytest.mark.long
def test_a_kernel_finds_the_files(mac, far_notebook):
    nb = far_notebook()
    check(nb, mac, "")
    assert nb.ok("os.mkdir('x'); os.mkdir('X'); os.path.samefile('x', 'X')") == "False"
    assert "on your own machine" in nb.run(f"open('{link_to(mac)}/best.txt')").text


def test_a_job_finds_the_files(mac, far_notebook):
    nb = far_notebook(kernel="python3")
    nb.ok("%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
    check(nb, mac, RUN)

    linked = link_to(mac)
    nb.ok(f"OUT = Path('{linked}') / 'new'")
    nb.ok(RUN + f"OUT.mkdir(parents=True)\n(OUT / 'copy.txt').write_text(open('{linked}/best.txt').read())")
    assert (mac / "new/copy.txt").read_text() == "2"

    write(mac, {"large/a.bin": ""})
    os.truncate(mac / "large/a.bin", 9 * 2**20)
    assert nb.ok(RUN + f"n = os.stat({'LARGE/A.bin'[::-1]!r}[::-1]).st_size", "n") == str(9 * 2**20)

    nb.ok("%%lakeshore submit gpu\ndef read():\n    return open('Data/Train.csv').read()\ninv = read()")
    assert nb.ok("import lakeshore\nlakeshore.SyncQueue('gpu').result(inv, timeout=120)") == "'rows'"

    nb.reuses = True
    for text in ("one", "two"):
        write(mac, {"data/train.csv": text})
        nb.restart()
        nb.ok("%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
        assert nb.ok(RUN + "text = open('Data/Train.csv').read()", "text") == repr(text)


@pytest.mark.parametrize(
    ("text", "moved", "sent"),
    [
        ("{home}/Dropbox/repo/nb/a.txt", "/far/repo/nb/a.txt", "a.txt"),
        ("~/Dropbox/repo/nb/a.txt", "/far/repo/nb/a.txt", "a.txt"),
        ("~/Dropbox/repo/data/b.txt", "/far/repo/data/b.txt", "../data/b.txt"),
        ("cat '{home}/Ada's Drive (old)/a.txt' >x", "cat '/far/repo/nb/a.txt' >x", "a.txt"),
        ("sqlite:///{home}/data/b.txt", "sqlite:////far/repo/data/b.txt", "../data/b.txt"),
        ("{home}/Dropbox/repo/nb/new/", "/far/repo/nb/new/", None),
        ("{home}/Dropbox/repo/nb", "/far/repo/nb", None),
        ("{home}/Dropbox/repo2/nb/a.txt", None, None),
        ("https://example.org{home}/Dropbox/repo/nb/a.txt", None, None),
    ],
)
def test_a_path_through_a_link_is_sent_and_moved(tmp_path, monkeypatch, text, moved, sent):
    home = tmp_path / "ada"
    write(home, dict.fromkeys(["Cloud/repo/setup.py", "Cloud/repo/nb/a.txt", "Cloud/repo/data/b.txt"], ""))
    links = {"Dropbox": "Cloud", "Ada's Drive (old)": "Cloud/repo/nb", "data": "Cloud/repo/data"}
    for name, target in links.items():
        (home / name).symlink_to(target)
    monkeypatch.setenv("HOME", str(home))
    text = text.format(home=home)
    manifest = Shipment(home / "Cloud/repo/nb", [], [f"open({text!r})"], kind="function").manifest
    assert list(manifest.files) == ([sent] if sent else []) and not manifest.left
    shutil.rmtree(home)  # the host has none of these paths
    move = Move(f"{home}/Cloud/repo/nb", "/far/repo/nb", manifest.root, links=manifest.links)
    assert move.to_host(text) == (moved or text)


def test_an_exclusion_covers_all_spellings(mac):
    write(mac, {".lakeshoreinclude": "!été/\n!Data/deep\n"})
    sent = Shipment(mac, [], ["open('DATA/Deep/test.csv')"], kind="notebook").manifest.files
    assert set(sent) == set(FILES) - {DECOMPOSED, "data/deep/Test.CSV"}


def test_nothing_changes_on_a_disk_that_distinguishes_names(tmp_path):
    write(tmp_path, FILES)
    if (tmp_path / "DATA").exists():
        pytest.skip("this disk ignores case")
    (tmp_path / "DATA").symlink_to("data")
    assert not ignores_case(tmp_path)
    manifest = Shipment(tmp_path, ["Data/train.csv"], kind="function").manifest
    assert not manifest.ignores_case
    assert not manifest.files

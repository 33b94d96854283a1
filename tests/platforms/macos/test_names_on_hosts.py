"""A host finds a file under each name under which a Mac finds it."""

import ast
import os
import unicodedata

import pytest
from folding_disk import folding
from lab_machine import SYSTEM_PYTHON
from unusual_names import SCREENSHOT
from waiting import wait_until

from lakeshore.base.file_names import ignores_case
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
}
LOOK = f"import glob, os, shutil, tempfile\nfrom pathlib import Path\nseen = [{', '.join(LOOKS)}]"
WRITE = f"""\
import os, subprocess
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
seen = open("results/log.csv").read()
"""
WRITTEN = {
    "Results/log.csv": "old\nnew\n",
    "Results/model.pt": "weights\n",
    "best.txt": "2",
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
    wait_until(lambda: not (folder / "Old.txt").exists(), timeout=60)

    nb.ok(header + "with open('results/LOG.csv', 'a') as log:\n    log.write('last\\n')")
    wait_until(lambda: (folder / "Results/log.csv").read_text() == "old\nnew\nlast\n", timeout=60)
    assert not list(folder.rglob(".changed-*"))


def test_a_kernel_finds_the_files(mac, far_notebook):
    nb = far_notebook()
    check(nb, mac, "")
    assert nb.ok("os.mkdir('x'); os.mkdir('X'); os.path.samefile('x', 'X')") == "False"


def test_a_job_finds_the_files(mac, far_notebook):
    nb = far_notebook(kernel="python3")
    nb.ok("%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
    check(nb, mac, RUN)

    write(mac, {"large/a.bin": ""})
    os.truncate(mac / "large/a.bin", 9 * 2**20)
    assert nb.ok(RUN + f"n = os.stat({'LARGE/A.bin'[::-1]!r}[::-1]).st_size", "n") == str(9 * 2**20)

    nb.ok("%%lakeshore submit gpu\ndef read():\n    return open('Data/Train.csv').read()\ninv = read()")
    assert nb.ok("import lakeshore\nlakeshore.SyncQueue('gpu').result(inv, timeout=120)") == "'rows'"

    for text in ("one", "two"):
        write(mac, {"data/train.csv": text})
        nb.restart()
        nb.ok("%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}")
        assert nb.ok(RUN + "text = open('Data/Train.csv').read()", "text") == repr(text)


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

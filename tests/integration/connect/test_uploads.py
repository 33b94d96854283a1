"""What leaves the laptop: no file for a word in data, and every file that a cell opens."""

import json
import re
import time
import uuid

import pytest
from support.lab_machine import ROOT, SYSTEM_PYTHON

from tests.integration.connect.test_files import SECONDS, notebook  # noqa: F401 - a fixture

# ruff: noqa: F811 - as above

WORDS = ["the", "cat", "..", "../", "data", "photos", "sat", "on", "secrets", "../notes.txt"]


@pytest.fixture
def study(notebook):
    """A notebook whose directory is so deep that "../.." still leads to the test's own files."""
    notebook.folder /= "research/study"
    notebook.folder.mkdir(parents=True)
    notebook.ok(f"%cd {notebook.folder}")
    return notebook


def is_on_host(lab, text):
    return bool(lab.run(f"grep -rlsF --exclude-dir=site-packages {text} .lakeshore || true"))


def test_words_in_data_send_no_files(study, lab):
    private, public = uuid.uuid4().hex, uuid.uuid4().hex
    names = ["../data/salaries.bin", "../../photos/holiday.jpg", "../patients/records.bin", "../notes.txt"]
    study.write(dict.fromkeys([*names, "secrets/server.pem", "top.csv", "ward/patients.csv"], private))
    study.write({".lakeshoreinclude": "!*.csv", "vocab.json": json.dumps(WORDS)})
    study.write({"../counts.json": '{"patients": 12}', "../data/train.txt": public})
    study.run("import json\nvocab = dict(enumerate(json.load(open('vocab.json'))))")
    assert "runs again" not in study.run("found = [vocab[1]]")
    output = study.run("found.append(json.load(open('../counts.json'))['patients'])")
    assert "../counts.json (16 B)" in output
    study.ok("%%lakeshore submit gpu -w -r size\nlen(vocab)")
    study.ok("path = '../data/train.txt'")
    assert "runs again" not in study.run("found.append(open(path).read())")
    assert study.value("found + [size]") == ["cat", 12, public, len(WORDS)]
    assert is_on_host(lab, public) and not is_on_host(lab, private)


@pytest.mark.long
def test_a_submitted_job_gets_what_it_joins_to_a_parent_directory(study):
    study.write({f"../{name}/{name}.csv": name for name in "abcd"})
    study.ok(
        "from pathlib import Path\nROOT, TOP = '..', Path.cwd().parent\n"
        "def load(*parts): return [path.read_text() for path in Path(*parts).glob('*.csv')]"
    )
    listing = "[path.read_text() for path in (Path.cwd().parent / 'd').glob('*.csv')]"
    for expression in ("load('..', 'a')", "load(ROOT, 'b')", "load(TOP, 'c')", listing):
        study.ok(f"%%lakeshore submit gpu -w -r found\n{expression}")
        assert study.value("found") == study.value(expression)


def test_a_cell_gets_the_outside_files_that_it_opens(study, lab):
    private = uuid.uuid4().hex
    study.write({"../notes.txt": "n", "../data/cat": "c", "../data/salaries.bin": private, "../odd/1": "o"})
    study.write({"vocab.json": json.dumps(WORDS)})
    study.ok("import json, os\nwords = json.load(open('vocab.json'))")
    assert "../notes.txt (1 B)" in study.run("found = [os.path.exists(words[-1])]")
    study.run("found.append(open(os.path.join(words[2], words[4], words[1])).read())")
    study.run("found.append(sorted(os.listdir(words[3] + words[4])))")
    study.run("found.append(open('1/ddo/..'[::-1]).read())")
    assert study.value("found") == [True, "c", ["cat", "salaries.bin"], "o"]
    assert not is_on_host(lab, private)
    reply = study.kernel.run("%%lakeshore run gpu\nopen('../missing.txt')")
    assert reply.error == "FileNotFoundError"


@pytest.mark.long
def test_the_program_of_the_upgrade_page_lists_what_was_sent(study):
    began = time.time()
    study.write({"../listed.txt": "text"})
    study.run("open('../listed.txt').close()")
    program = re.search(r"```py\n(.*?)```", (ROOT / "docs/upgrading.md").read_text("utf-8"), re.DOTALL)[1]
    program = program.replace("invocations(", f"invocations(since={began}, ")  # other tests share the host
    listing = study.ok(program.replace('"gpubox"', f'"gpubox", python="{SYSTEM_PYTHON}"'))
    assert f"{study.value('_lakeshore')} ../listed.txt" in listing


@pytest.mark.long
def test_a_cell_does_not_miss_an_outside_file_that_it_only_looks_for(study, lab):
    private = uuid.uuid4().hex
    study.write({f"../scans/{n}.png": "pixels" for n in range(5)} | {"../scans/names.txt": private})
    study.ok("import glob, os, pathlib\nlabels = {f'../scans/{n}.png': n for n in range(6)}\nfound = []")
    expressions = [
        "sum(map(os.path.exists, labels))",
        "len(list(pathlib.Path('../scans/0.png').parent.glob('*.png')))",
        "len(glob.glob(os.path.join(os.path.dirname(os.getcwd()), 'scans', '*')))",
        "len(list(pathlib.Path('..').rglob('*.png')))",
        "sorted(os.listdir('..'))",
    ]
    for expression in expressions:
        study.run(f"found.append({expression})")
    assert study.value("found") == [study.value(expression) for expression in expressions]
    assert "runs again" not in study.run("glob.glob('../scans/*.png'), os.path.exists('../scans/9.png')")
    writing = f"open('log', 'w').close()\nfound = {expressions[0]}"
    assert "may be incomplete" in study.run(writing)
    study.run(writing)
    assert study.value("found") == 5 and not is_on_host(lab, private)

"""The files of a kernel on a lab machine. `back` spells a path so that the cell's text does not name it."""

import contextlib
import os
import signal

import pytest
from support.cells import GATE
from support.lab_machine import SYSTEM_PYTHON
from support.waiting import wait_until

from lakeshore.kernel.client.specs import Spec

LARGE = "x" * (9 << 20)


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def back(name):
    return f"{name[::-1]!r}[::-1]"


def test_cells_use_the_present_files(far_notebook, folder, far_folder):
    write(folder, {"utils.py": "def f(): return 1", "old.txt": "", ".env": "A=1", "hf_token.txt": "abc"})
    write(folder, {f"{name}.{name}": LARGE for name in "abcdef"} | {"../lib/__init__.py": "N = 5"})
    write(folder, {"train.py": f"import utils\nprint(utils.f(), len(open({back('a.a')}).read()))"})
    nb = far_notebook()
    assert nb.ok("%load_ext autoreload\n%autoreload 2\nimport os, sys, utils\nutils.f()") == "1"
    write(folder, {"utils.py": "def f(): return 22", "new/deep.txt": "new"})
    (folder / "old.txt").unlink()
    assert nb.ok("utils.f()") == "22"
    assert (far_folder / "new/deep.txt").read_text() == "new"
    visible = sorted(path.name for path in folder.glob("[!.]*") if path.is_file())
    assert nb.run("print(sorted(e.name for e in os.scandir() if e.is_file()))").stdout == f"{visible}\n"
    assert not (far_folder / "a.a").exists()
    assert "broken links" in nb.run("!find . -type f").text

    assert f"22 {len(LARGE)}" in nb.run("!{sys.executable} train.py").text
    assert str(len(LARGE)) in nb.run(f"name = {back('b.b')}\n!wc -c $name").text
    assert nb.ok(f"from pathlib import Path\nPath({back('c.c')}).resolve().name") == "'c.c'"
    forked = f"import multiprocessing\nwith multiprocessing.Pool(1) as p: n = p.map(os.stat, [{back('d.d')}])"
    assert nb.ok(forked, "n[0].st_size") == str(len(LARGE))
    assert nb.ok("sys.path.append('..')", f"__import__({back('lib')}).N") == "5"
    assert nb.ok("os.chdir('new')", f"len(open({back('../e.e')}).read())") == str(len(LARGE))

    nb.ok("os.chdir('..')")
    assert "hidden or excluded" in nb.run("os.path.exists('.env')").text
    assert "named like a credential" in nb.run(f"open({back('hf_token.txt')})").text
    assert nb.ok("open('hf_token.txt').read()") == "'abc'"
    assert "on your own machine" in nb.run(f"open({str(folder / 'utils.py')!r})").text
    assert not any((far_folder / name).exists() for name in ("f.f", ".env", "train.ipynb"))

    last = nb.send("1")
    nb.wait(last)
    write(far_folder, {".lakeshore-draft": 2 * LARGE})
    (far_folder / ".lakeshore-draft").rename(far_folder / "model.bin")
    nb.read_until(last, lambda seen: "including model.bin" in seen.text)
    assert "model.bin" not in nb.run("1").text


@pytest.mark.long
def test_an_edit_does_not_replace_what_a_cell_is_writing(far_notebook, folder, far_folder):
    nb = far_notebook()
    nb.ok(
        "import os, subprocess, time\n"
        "program = subprocess.Popen('cat > piped', shell=True, stdin=-1, bufsize=0)"
    )
    cell = nb.send(
        "def add(line):\n    program.stdin.write(line)\n"
        "    with open('reopened', 'ab') as file: file.write(line)\n"
        "add(b'1')\nwhile not os.path.exists('go'): time.sleep(0.1)\nadd(b'2')\nprogram.communicate()"
    )
    names = ["piped", "reopened"]

    def have_arrived(text):
        with contextlib.suppress(FileNotFoundError):
            return all((folder / name).read_text() == text for name in names)

    wait_until(lambda: have_arrived("1"), timeout=120)
    write(folder, dict.fromkeys(names, "mine"))
    nb.read_until(cell, lambda seen: all(name in seen.text for name in names))
    write(folder, {"go": ""})
    nb.wait(cell)
    wait_until(lambda: have_arrived("12"), timeout=120)
    assert [(folder / f".changed-{name}").read_text() for name in names] == ["mine", "mine"]
    write(folder, {"reopened": "edited"})
    assert nb.ok("open('reopened').read()") == "'edited'"


@pytest.mark.long
def test_c_code_finds_files_at_computed_paths(far_notebook, folder, far_folder):
    names = ["join/a.a", "str/a.b", "fspath/a.c", "child/a.d", "list/a", "glob/a", "walk/b/a"]
    write(folder.parent, dict.fromkeys([*names, "list/video"], "pixels"))
    os.truncate(folder.parent / "list/video", 300 << 20)
    reader = "import ctypes, os\ndef finds(path): return ctypes.CDLL(None).access(path.encode(), 0) == 0"
    write(folder, {"reader.py": reader})
    write(
        folder, {"child.py": f"from reader import *\nprint(finds(os.path.join({back('../child')}, 'a.d')))"}
    )
    nb = far_notebook()
    nb.ok("import glob, os, sys\nfrom pathlib import Path\nfrom reader import finds")
    assert nb.ok(f"finds({back('../join/a.a')})") == "False"
    for name, paths in {
        "join": "[os.path.join(root, 'a.a')]",
        "str": "[str(Path(root, 'a.b'))]",
        "fspath": "[os.fspath(Path(root) / 'a.c')]",
        "glob": "glob.glob(root + os.sep + chr(42))",
        "walk": "[top + os.sep + name for top, _, names in os.walk(root) for name in names]",
    }.items():
        assert nb.ok(f"root = {back(f'../{name}')}\nlist(map(finds, {paths}))") == "[True]", name
    assert "True" in nb.run("!{sys.executable} child.py").stdout

    seen = nb.run(f"root = {back('../list')}\n[n for n in os.listdir(root) if finds(root + os.sep + n)]")
    assert seen.value == "['a']"
    assert "such as ../list/video, have not been sent" in seen.text
    assert "not been sent" not in nb.run("[os.path.join(root, n) for n in os.listdir(root)]").text
    assert not (far_folder / "../list/video").exists()


@pytest.mark.long
def test_run_all_needs_the_laptop_only_for_a_file_that_no_cell_names(far_notebook, folder, far_folder):
    write(folder, {"../data/train.csv": LARGE, "../helpers.py": "N = 2", "late.bin": LARGE})
    nb = far_notebook()
    cells = [
        GATE,
        "import sys\nsys.path.append('..')\nimport helpers, wave",
        f"assert not os.path.exists('none.pt') and not os.path.exists({back('../setup.cfg')})",
        f"assert max(e.stat().st_size for e in os.scandir()) == {len(LARGE)}",
        f"assert max(map(os.path.getsize, os.listdir())) == {len(LARGE)}",
        "n = helpers.N * os.path.getsize('../data/train.csv')",
        "os.mkdir('out')\nopen('out/model.bin', 'wb').write(bytes(n))\nopen('out/n.txt', 'w').write(str(n))",
        f"late = len(open({back('late.bin')}).read())",
    ]
    sent = [nb.send(code) for code in cells]
    nb.read_until(sent[0], lambda seen: "sending ../data/train.csv" in seen.text)
    wait_until(lambda: nb.survey().n_cells == len(cells), timeout=240)
    nb.signal(signal.SIGKILL)
    (far_folder / "go").touch()
    wait_until((far_folder / "out/n.txt").exists, timeout=240)

    nb = far_notebook()
    assert nb.ok("late") == str(len(LARGE))
    wait_until((folder / "out/n.txt").exists, timeout=240)
    nb.ok("1")
    assert "large files, including out/model.bin" in "".join(seen.text for seen in nb.results.values())
    assert os.listdir(folder / "out") == ["n.txt"]
    nb.send("time.sleep(1)\nopen('out/last.bin', 'wb').write(bytes(n))")
    nb.ok("%lakeshore kernel fetch out")
    assert [path.stat().st_size for path in folder.glob("out/*.bin")] == [2 * len(LARGE)] * 2
    assert "has no file at typo" in nb.run("%lakeshore kernel fetch typo").text


@pytest.mark.long
def test_an_editable_package_follows_its_edits(far_notebook, folder, monkeypatch):
    site = folder.parent / "site-packages"
    metadata = {
        "METADATA": "Metadata-Version: 2.1\nName: mine\nVersion: 1",
        "direct_url.json": '{"url": "file:///mine", "dir_info": {"editable": true}}',
        "top_level.txt": "mine",
        "RECORD": "",
    }
    write(site / "mine-1.dist-info", metadata)
    write(folder, {"../src/mine/__init__.py": "", "../src/mine/model.py": "def f(): return 1"})
    monkeypatch.setenv("PYTHONPATH", f"{site}:{folder.parent / 'src'}")
    nb = far_notebook()
    assert nb.ok("%load_ext autoreload\n%autoreload 2\nfrom mine.model import f\nf()") == "1"
    write(folder, {"../src/mine/model.py": "def f(): return 22"})
    assert nb.ok("f()") == "22"


@pytest.mark.long
def test_a_cell_waits_out_an_outage(far_notebook, folder, far_folder, lab):
    write(folder, {"late.bin": LARGE})
    nb = far_notebook()
    nb.ok("1")
    first = nb.send(f"{GATE}\nlen(open({back('late.bin')}).read())")
    wait_until((far_folder / "started").exists)
    journal = lab.agent / "kernels" / nb.record.id / "journal"
    with lab.offline():
        write(folder, {"new.txt": "new"})
        second = nb.send("open('new.txt').read()")
        (far_folder / "go").touch()
        wait_until(lambda: b"waiting for late.bin" in journal.read_bytes())
    assert nb.wait(first).value == str(len(LARGE))
    assert nb.wait(second).value == "'new'"


@pytest.mark.long
def test_a_program_gets_its_files_from_the_users_directory(far_notebook, folder, lab):
    lab.run("mkdir -p own/corpus && echo far >own/corpus/a.txt && echo far >own/both.txt")
    write(folder, {"both.txt": "near"})
    Spec("lakeshore-own", "gpubox", python=SYSTEM_PYTHON, cd="own").install()
    nb = far_notebook(None, "lakeshore-own")
    seen = nb.run("open('both.txt').read()")
    assert seen.error == "OSError"
    assert "never overwrites your files" in seen.text
    nb.ok("import os, shutil\nos.chdir('corpus')", "shutil.copy('a.txt', 'b.txt')")
    nb.close(now=False)
    assert os.listdir(folder / "corpus") == ["b.txt"]
    assert (lab.home / "own/both.txt").read_text() == "far\n"

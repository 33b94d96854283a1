"""A process keeps the files of its version, in each state through which an installer takes a directory."""

import ast
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from lakeshore.base import own_code

pytestmark = pytest.mark.skipif(os.name != "posix", reason="only POSIX has processes for jobs")
REAL = Path(own_code.ROOT)
COPIED = (
    "errors.py",
    "stored_names.py",
    "base/file_version.py",
    "base/own_code.py",
    "base/own_copy.py",
    "base/posix.py",
)
MOVES = """
    Move("former", "part"),
    Move("former.single", "part.late"),
    Move("former.gone", "part.merged", "_blank=blank_model"),
    Move("part.late", "part.merged", "Saved=SavedModel"),
    Move("lost.inner.module", "part.merged", "load"),
"""
MERGED = """
def blank_model(): ...
def load(): ...
def staying(): ...
class SavedModel:
    borrowed = staying
    def method(self): ...
"""
START = """
import os, shutil, subprocess, sys
from pathlib import Path
site, later, temporary = map(Path, sys.argv[1:])
sys.path.insert(0, str(site))
from lakeshore.base import own_code, own_copy, posix
def private_folder(name):  # the real one is shared with the user's own processes
    return temporary / f"lakeshore-{name}-0"
posix.private_folder = private_folder
package = site / "lakeshore"
def uninstall():
    shutil.rmtree(package)
    shutil.rmtree(site / "lakeshore_widgets")
def upgrade():
    uninstall()
    shutil.copytree(later, site, dirs_exist_ok=True)
def in_a_new_process():
    return subprocess.check_output(own_copy.module_command("lakeshore.part.program"), text=True).strip()
"""
USE = """
import lakeshore.part.late, lakeshore_widgets
found = [
    lakeshore.part.late.VERSION,
    lakeshore_widgets.VERSION,
    own_code.read_text(lakeshore.part.late.__file__, "data", "version.txt"),
    *{"one", "two"} & own_code.submodules("lakeshore.part"),
]
assert lakeshore.part.late.__file__ == str(package / "part" / "late.py")
"""
STATES = {
    "untouched": "",
    "uninstalled": "uninstall()",
    "upgraded": "upgrade()",
    "partly removed": """
for name in ("__init__.py", "late.py", "data/version.txt"):
    (package / "part" / name).unlink()
""",
    "partly written": "upgrade(); (package / 'part/late.py').write_text('('); os.remove(own_code.ARCHIVE)",
    "upgraded during an import": """
def on_open(event, arguments):
    if event == "open" and str(arguments[0]).endswith("part/late.py") and not own_code.is_replaced():
        upgrade()
sys.addaudithook(on_open)
""",
}


def write_version(root, version):
    """Write a small installation with the real mechanism. Its other modules only know their version."""
    files = {f"lakeshore/{name}": (REAL / "lakeshore" / name).read_text("utf-8") for name in COPIED}
    table = "lakeshore/stored_names.py"
    files[table] = files[table].replace("MOVES: Final = (", f"MOVES: Final = ({MOVES}")
    files |= {
        "lakeshore/part/merged.py": MERGED,
        "lakeshore/__init__.py": "from lakeshore.base import own_code\nown_code.keep()",
        "lakeshore/base/__init__.py": "",
        "lakeshore/part/__init__.py": "",
        "lakeshore/part/late.py": f"VERSION = {version!r}",
        "lakeshore/part/program.py": "from lakeshore.part import late\nprint(late.VERSION)",
        f"lakeshore/part/{version}.py": "",
        "lakeshore/part/data/version.txt": version,
        "lakeshore_widgets/__init__.py": f"VERSION = {version!r}",
    }
    (root / "lakeshore").mkdir(parents=True)
    with zipfile.ZipFile(root / Path(own_code.ARCHIVE).relative_to(REAL), "w") as archive:
        for name, text in files.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text(text, "utf-8")
            archive.writestr(name, text)


@pytest.fixture
def found(tmp_path):
    """Run code in a process of version ``one``, and return its variable ``found``."""
    write_version(tmp_path / "site", "one")
    write_version(tmp_path / "later", "two")

    def run(*parts):
        code = "\n".join([START, *parts, "print(repr(found))"])
        folders = [tmp_path / name for name in ("site", "later", "temporary")]
        done = subprocess.run(
            [sys.executable, "-S", "-P", "-c", code, *folders], capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return ast.literal_eval(done.stdout)

    return run


@pytest.mark.parametrize("state", STATES)
def test_modules_and_data_files_keep_their_version(found, state, tmp_path):
    assert found(STATES[state], USE) == ["one"] * 4
    assert not (tmp_path / "temporary").exists()


def test_an_installation_without_an_archive_uses_its_current_files(found, tmp_path):
    (tmp_path / "site/lakeshore/_sources.zip").unlink()
    assert found("upgrade()", USE) == ["two"] * 4


NAMED = """
import pickle
def load(module, name):
    return pickle.loads(f"\\x80\\x04clakeshore.{module}\\n{name}\\n.".encode("latin-1"))
"""
INSTALLATIONS = {"wheel": "", "upgraded": "upgrade()", "editable": "own_code.archive = lambda: None"}


@pytest.mark.parametrize("installation", INSTALLATIONS)
def test_a_moved_package_or_module_is_the_new_one_under_its_old_name(found, installation):
    use = """
found = [load("former.late", "VERSION"), load("former.single", "VERSION")]
import lakeshore.part.merged
found.append(load("former.merged", "staying") is lakeshore.part.merged.staying)
found.append(hasattr(lakeshore.part, "single"))
try: import lakeshore.former.never
except ModuleNotFoundError as error: found.append(error.name)
"""
    assert found(INSTALLATIONS[installation], NAMED, use) == [
        "one",
        "one",
        True,
        False,
        "lakeshore.part.never",
    ]


@pytest.mark.parametrize("installation", INSTALLATIONS)
@pytest.mark.parametrize("first", ["", "import lakeshore.part.merged"], ids=["old name", "new name"])
def test_a_single_name_is_loaded_and_pickled_as_before_its_move(found, installation, first):
    use = """
stored = [("former.gone", "_blank"), ("part.late", "Saved"), ("part.late", "Saved.method"),
          ("lost.inner.module", "load"), ("part.merged", "staying")]
loaded = [load(*each) for each in stored]
from lakeshore.part import merged, late
kind = merged.SavedModel
assert loaded == [merged.blank_model, kind, kind.method, merged.load, merged.staying]
assert pickle.loads(pickle.dumps(loaded)) == loaded
assert [(each.__module__.removeprefix("lakeshore."), each.__qualname__) for each in loaded] == stored
found = [late.VERSION, hasattr(late, "load")]
"""
    assert found(INSTALLATIONS[installation], NAMED, first, use) == ["one", False]


def test_a_module_of_the_later_version_is_not_found(found):
    attempt = "try: import lakeshore.part.two\nexcept ModuleNotFoundError as error: found = error.name"
    assert found("upgrade()", attempt) == "lakeshore.part.two"


def test_a_new_process_gets_the_version_although_the_system_has_cleaned_its_copy(found):
    clean = "(own_copy.path_of(package) / 'part/late.py').unlink()"
    assert (
        found("upgrade()", "found = [in_a_new_process()]", clean, "found += [in_a_new_process()]")
        == ["one"] * 2
    )


def test_a_process_that_runs_from_the_copy_passes_it_on(found):
    program = "from lakeshore.base import own_copy; print(own_copy.import_path())"
    ask = (
        f"subprocess.check_output([sys.executable, '-S', '-c', {program!r}], cwd=path[0], text=True).strip()"
    )
    path, passed_on = found("upgrade()", "path = own_copy.import_path()", f"found = path, {ask}")
    assert passed_on == str(path)

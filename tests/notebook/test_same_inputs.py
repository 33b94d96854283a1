"""A plain kernel, ``run`` and ``submit`` treat the inputs in `support.same_inputs` alike."""

import pytest
from support.cells import HAS_HOOK
from support.same_inputs import (
    assert_no_key_is_stored,
    assert_same_everywhere,
    notebook_with_workers,
    projects,
)

pytestmark = pytest.mark.slow
PROJECTS = projects(of_libraries=False)


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with notebook_with_workers(tmp_path_factory.mktemp("inputs")) as started:
        yield started


@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike(notebook, name):
    assert_same_everywhere(notebook, PROJECTS[name])
    assert notebook.ok(HAS_HOOK) == "False"


@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike_with_resume(notebook, name):
    assert_same_everywhere(notebook, PROJECTS[name], ["resume"])


def test_a_repeated_import_leaves_a_file_that_the_module_has_open(notebook):
    source = (
        "import os\nwith open('a.bin', 'wb') as f:\n    f.write(os.urandom(16))\nx = open('a.bin', 'rb')\n"
    )
    notebook.enter({"work.py": f"{source}def use():\n    return x.read()\n"}, "import work")
    before = (notebook.folder / "a.bin").read_bytes()
    notebook.ok("%%lakeshore run --fresh\nvalue = work.use()")
    assert notebook.kernel.value("value") == before == (notebook.folder / "a.bin").read_bytes()


def test_no_key_was_stored(notebook):
    assert_no_key_is_stored(notebook)

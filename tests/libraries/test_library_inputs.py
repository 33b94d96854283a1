"""A plain kernel, ``run`` and ``submit`` treat the libraries' objects in `support.same_inputs` alike."""

import importlib.util

import pytest
from support.same_inputs import (
    assert_no_key_is_stored,
    assert_same_everywhere,
    notebook_with_workers,
    ordinary,
    projects,
)

pytestmark = pytest.mark.slow
PROJECTS = projects(of_libraries=True)


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with notebook_with_workers(tmp_path_factory.mktemp("inputs")) as started:
        yield started


def project_for(name):
    for library in PROJECTS[name].libraries:
        if importlib.util.find_spec(library) is None:
            pytest.skip(f"{library} is not installed")
    return PROJECTS[name]


@pytest.mark.variants(*ordinary(PROJECTS))
@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike(notebook, name):
    assert_same_everywhere(notebook, project_for(name))


@pytest.mark.long
@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike_with_resume(notebook, name):
    assert_same_everywhere(notebook, project_for(name), ["resume"])


def test_no_key_was_stored(notebook):
    assert_no_key_is_stored(notebook)

"""A plain kernel, ``run`` and ``submit`` treat the inputs in `support.same_inputs` alike."""

import pytest
from support.observing import HAS_HOOK
from support.same_inputs import (
    assert_no_key_is_stored,
    assert_same_everywhere,
    notebook_with_workers,
    ordinary,
    projects,
)

pytestmark = pytest.mark.slow
PROJECTS = projects(of_libraries=False)


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with notebook_with_workers(tmp_path_factory.mktemp("inputs")) as started:
        yield started


@pytest.fixture(scope="module")
def submitting(tmp_path_factory):
    """A notebook that is observed only for ``submit``. A ``run`` cell would end that."""
    with notebook_with_workers(tmp_path_factory.mktemp("light"), LAKESHORE_OBSERVE="submit") as started:
        yield started


@pytest.mark.variants(*ordinary(PROJECTS))
@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike(notebook, name):
    assert_same_everywhere(notebook, PROJECTS[name])


@pytest.mark.long
@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike_with_resume(notebook, name):
    assert_same_everywhere(notebook, PROJECTS[name], ["resume"])


@pytest.mark.variants(*ordinary(PROJECTS)[::3])
@pytest.mark.parametrize("name", PROJECTS)
def test_an_input_is_treated_alike_in_a_notebook_that_only_submits(submitting, name):
    assert_same_everywhere(submitting, PROJECTS[name], ["thread", "process"])
    assert submitting.ok(HAS_HOOK) == "False"


def test_no_key_was_stored(notebook):
    assert_no_key_is_stored(notebook)

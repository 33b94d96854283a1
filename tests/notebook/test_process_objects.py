"""What a job gets of the objects that belong to a process: the environment, and the clients of modules."""

import pytest
from support.same_inputs import HEADERS, TYPED, assert_no_key_is_stored, notebook_with_workers

pytestmark = pytest.mark.slow
API = "import httpx, os\nclient = httpx.Client()\ndef ask(): return client.get(os.environ['MOCK_URL']).json()"


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with notebook_with_workers(tmp_path_factory.mktemp("process")) as started:
        yield started


def shown_by(notebook, way, call):
    seen = notebook.kernel.run(f"{HEADERS[way]}\n{'value' if way == 'run' else 'job'} = {call}")
    assert seen.status == "ok", seen.text
    return seen.text


def test_an_imported_list_of_the_process_is_the_jobs_own(notebook):
    check = "def check(): return path is sys.path, modules is sys.modules"
    notebook.enter({}, f"from sys import modules, path\n{check}")
    shown_by(notebook, "process", "check()")
    assert notebook.kernel.value("value") == (True, True)


@pytest.mark.parametrize("way", ["run", "process"])
def test_a_change_to_the_client_of_a_package_is_refused_but_its_use_is_not(notebook, way):
    notebook.enter({f"lab/{way}_api.py": API}, f"from lab import {way}_api as api", "api.ask()")
    assert "_api.client" not in shown_by(notebook, way, "api.ask()")
    notebook.ok(f"api.client.headers['Authorization'] = {TYPED}")
    refused = notebook.kernel.run(f"{HEADERS[way]}\napi.ask()")
    assert refused.error == "CaptureError" and f"lab.{way}_api.client" in refused.text
    assert_no_key_is_stored(notebook)


def test_the_environment_as_an_argument_is_the_jobs_own(tmp_path):
    with notebook_with_workers(tmp_path) as notebook:
        notebook.enter({}, "def check(given): return given is os.environ, 'OPENAI_API_KEY' in given")
        shown_by(notebook, "process", "check(os.environ)")
        assert notebook.kernel.value("value") == (True, True)
        assert_no_key_is_stored(notebook)


def test_the_jobs_of_a_sweep_draw_different_numbers(notebook):
    notebook.enter({}, "from random import random\ndef draw(index): return random()")
    notebook.ok("%%lakeshore submit p --wait 60\njobs = [draw(index) for index in range(3)]")
    notebook.ok("values = %lakeshore result jobs")
    assert len(set(notebook.kernel.value("list(values)"))) == 3

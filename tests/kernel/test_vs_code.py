"""VS Code waits for its set-up code, names the notebook in that, and restarts a kernel by ending it."""

import sys
import threading
import time
import uuid

import ipywidgets
import nbformat
import pytest
from support.cells import GATE
from support.kernel import Kernel
from support.notebook import record_of
from support.waiting import wait_until

from lakeshore.kernel.client.records import all_records

QUESTIONS = (
    "import sys as _VSCODE_sys\nprint(_VSCODE_sys.executable); del _VSCODE_sys",
    """try:
    import ipywidgets as _VSCODE_ipywidgets
    print("e9-7d:IPyWidgets:" + _VSCODE_ipywidgets.__version__)
    del _VSCODE_ipywidgets
except:
    pass""",
)
PLAIN_QUESTIONS = ("import sys; print(sys.executable)", "import ipywidgets; print(ipywidgets.__version__)")


class Editor(Kernel):
    """It never saves. With a `session`, it is version 2026.6 of the extension, or else an unknown one."""

    def __init__(self, path, session, kernel):
        self.path = path
        self._session = session
        super().__init__(path.parent, spec=kernel)
        self.answers = [self.ask(code) for code in (QUESTIONS if session else PLAIN_QUESTIONS)]

    def _start(self, **options):
        if self._session:
            self.manager.connection_file = str(self.folder.with_name(f"kernel-v3{uuid.uuid4().hex}.json"))
        options["env"].pop("JPY_PARENT_PID", None)
        super()._start(independent=True, **options)  # unlike jupyter_client, VS Code sets no JPY_PARENT_PID

    def _connect(self):
        session = self.manager.session.clone()
        session.session = self._session or uuid.uuid4().hex
        # The ids of messages consist of the session and this count. They must not repeat after a restart.
        session.message_count = time.monotonic_ns()
        super()._connect(session=session)

    def ask(self, code):
        return self.run(code, store_history=False).stdout

    def set_up(self):
        self.ask(f'import os\n__vsc_ipynb_file__ = "{self.path}"')
        self.ask("n_starts = globals().get('n_starts', 0) + 1")  # the setting jupyter.runStartupCommands
        return self

    def send(self, code, **options):
        return super().send(code, allow_stdin=True, **options)

    def train(self):
        self.send(f"print('epoch', 1, flush=True)\n{GATE}")
        self.wait_for("started")

    def end(self):
        self.manager.provisioner.process.terminate()


@pytest.fixture
def editor(notebook, folder):
    opened = []

    def start(session=None, name="train.ipynb", kernel="lakeshore"):
        opened.append(Editor(folder / name, session, kernel))
        return opened[-1]

    cell = nbformat.v4.new_code_cell("lr = 0.1")
    nbformat.write(nbformat.v4.new_notebook(cells=[cell]), folder / "train.ipynb")
    yield start
    for each in opened:
        each.close()


def test_a_busy_kernel_is_reopened_at_once_and_interrupted(editor):
    first = editor("first").set_up()
    first.ok("lr = 0.1")
    first.train()
    first.end()
    second = editor("second")
    assert second.answers == [f"{sys.executable}\n", f"e9-7d:IPyWidgets:{ipywidgets.__version__}\n"]
    assert sum(each.job is not None for each in all_records()) == 1
    assert "epoch 1" in second.set_up().run("%lakeshore kernel output").stdout
    cell = second.send("lr, n_starts")
    second.read_until(cell, lambda seen: seen.text)
    second.interrupt()
    assert second.wait(cell).value == "(0.1, 2)"

    process = second.process()
    second.ok("%lakeshore kernel stop")
    wait_until(lambda: not process.is_running())
    assert second.ok("__vsc_ipynb_file__") == repr(str(second.path))


@pytest.mark.long
def test_a_slow_restart_ends_the_cell_of_a_notebook_that_was_never_saved(editor):
    first = editor(name="Untitled-1.ipynb").set_up()
    process = first.process()
    first.train()
    first.end()
    second = editor(name="Untitled-1.ipynb")
    slow_until = time.monotonic() + 11
    other = editor().set_up()
    other.ok("lr = 0.1")
    assert process.is_running()
    time.sleep(max(0, slow_until - time.monotonic()))
    assert second.set_up().run("'time' in dir(), n_starts").text == "(False, 1)"
    assert not process.is_running()

    record = record_of(other)
    other.close()
    record.parent += 1  # Reload Window
    record.save()
    assert editor().set_up().ok("lr") == "0.1"


def test_restarts_on_a_host_need_no_other_job(editor, far_notebook):
    def start():
        return editor("same", kernel="lakeshore-gpubox")

    start().set_up().end()
    first = start().set_up()
    assert [each.job for each in all_records()] == [None]
    first.ok("lr = 0.1")
    process = first.process()
    job = all_records()[0].job
    first.train()
    second = start()
    threading.Timer(1, first.end).start()  # VS Code does not wait for the old process
    second.set_up()
    wait_until(lambda: not process.is_running())
    second.end()
    assert start().set_up().ok("'lr' in dir(), n_starts") == "(False, 1)"
    assert [each.job for each in all_records()] == [job]


@pytest.mark.long
def test_other_code_without_history_gets_real_answers(editor):
    client = editor()
    client.ask("sys.executable = 'changed'")
    assert client.ask(PLAIN_QUESTIONS[0]) == "changed\n"
    assert client.set_up().ask("print(sys.executable)") == "changed\n"


def test_a_session_on_a_local_jupyter_server_belongs_to_the_file(editor, folder, monkeypatch):
    monkeypatch.setenv("JPY_SESSION_NAME", str(folder / f"train-{uuid.uuid4()}.ipynb"))
    editor().set_up().ok("lr = 0.1")
    assert [record.notebook for record in all_records()] == [str(folder / "train.ipynb")]


@pytest.mark.long
def test_the_file_stays_known_while_the_sessions_first_kernel_ends(editor, folder, monkeypatch):
    monkeypatch.setenv("JPY_SESSION_NAME", str(folder / f"train-{uuid.uuid4()}.ipynb"))
    client = editor()
    keeper = client.process().parent()
    keeper.suspend()  # the relay waits for it, and meanwhile looks whether the notebook has been renamed
    try:
        client.set_up()
    finally:
        keeper.resume()
    client.ok("lr = 0.1")
    assert [record.notebook for record in all_records()] == [str(folder / "train.ipynb")]


@pytest.mark.long
def test_the_file_stays_known_while_another_window_has_its_kernel(editor, folder, monkeypatch):
    editor("first").set_up().ok("lr = 0.1")
    monkeypatch.setenv("JPY_SESSION_NAME", str(folder / f"train-{uuid.uuid4()}.ipynb"))
    assert editor().set_up().ok("'lr' in dir()") == "False"
    assert [record.notebook for record in all_records()] == [str(folder / "train.ipynb")] * 2

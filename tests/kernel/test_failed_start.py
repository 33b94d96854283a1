"""A kernel that cannot start shows its last output, and keeps its variables for when the cause has passed."""

import os
from pathlib import Path

import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore.kernel.host.kernel_process import redacted

STARTUP = "profile_default/startup/00.py"
CONFIG = "profile_default/ipython_kernel_config.py"
BREAK_OUR_START = """
import lakeshore.kernel.process.main, sys, threading
threading.Thread(target=threading.Event().wait).start()
sys.excepthook = lambda *error: None
lakeshore.kernel.process.main.redirect_magics = {}.pop
"""
FAULTS = {
    "descriptor": (
        STARTUP,
        "import os\nos.write(2, b'no \\xff licence')\nos._exit(0)",
        ["licence", "code 0"],
    ),
    "print": (STARTUP, "import os\nprint('no licence')\nos.abort()", ["no licence", "SIGABRT", "00.py"]),
    "configuration": (
        CONFIG,
        "c.IPKernelApp.kernel_class = c.IPKernelApp.outstream_class = 'gone.A'",
        ["gone"],
    ),
    "before the redirection": (
        CONFIG,
        "import os\nprint('no licence')\nos._exit(3)",
        ["no licence", "code 3"],
    ),
    "exception": (STARTUP, BREAK_OUR_START, ["KeyError", "redirect_magics"]),
    "package": ("packages/ipykernel_launcher.py", "import gone", ["No module named 'gone'"]),
    "secret": (STARTUP, "import os\nprint('not', os.environ['MY_TOKEN'])\nos._exit(1)", ["not ***"]),
}
CRASHES_IN_LOAD = """
import os
class Model:
    def __setstate__(self, state):
        if os.path.exists('broken'):
            os.write(2, b'the driver is too old\\n')
            os.abort()
model = Model()
model.size = 7
"""


@pytest.fixture(autouse=True)
def like_a_user(folder, monkeypatch):
    """ipykernel leaves the descriptors of the output alone if it finds this variable of pytest."""
    monkeypatch.setenv("MY_TOKEN", "swordfish")
    monkeypatch.setenv("PYTHONPATH", str(Path(os.environ["IPYTHONDIR"], "packages")), prepend=os.pathsep)
    return lambda: monkeypatch.delenv("PYTEST_CURRENT_TEST")


def write(name, code):
    path = Path(os.environ["IPYTHONDIR"], name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(code)
    return path


def stop(nb):
    nb.ok("%lakeshore kernel stop")
    wait_until(lambda: not nb.survey().is_running)


def test_a_failed_start_shows_its_output_and_keeps_the_variables(notebook, like_a_user):
    like_a_user()
    nb = notebook()
    nb.ok("scores = [1, 2, 3]")
    for fault, (name, code, expected) in list(FAULTS.items())[:: 1 if LONG else 3]:
        stop(nb)
        path = write(name, code)
        seen = nb.run("scores")
        assert seen.error == "KernelDied", fault
        assert [each for each in expected if each not in seen.text] == [], (fault, seen.text)
        assert "swordfish" not in seen.text
        path.unlink()
        seen = nb.run("scores")
        assert seen.value == "[1, 2, 3]", (fault, seen.text)
        assert "had been stopped" in seen.text, fault


@pytest.mark.long
def test_a_crash_during_a_load_shows_its_output(notebook, like_a_user, folder):
    like_a_user()
    nb = notebook()
    nb.ok(CRASHES_IN_LOAD)
    stop(nb)
    (folder / "broken").touch()
    assert "the driver is too old" in nb.run("model").text
    request = nb.send("import os\nprint('from Python')\nos.system('echo from a program >&2')")
    assert nb.read_until(request, lambda seen: "a program" in seen.text).text.count("from Python") == 1
    nb.wait(request)
    (folder / "broken").unlink()
    assert nb.ok("%lakeshore kernel restore", "model.size") == "7"


@pytest.mark.long
def test_a_failed_start_on_a_host_shows_its_output(far_notebook, lab):
    startup = f".ipython/{STARTUP}"
    lab.run(f"mkdir -p $(dirname {startup}); echo \"import os; print('no licence'); os._exit(1)\" >{startup}")
    try:
        nb = far_notebook()
        assert "no licence" in nb.run("1 + 1").text
    finally:
        lab.run(f"rm {startup}")
    assert nb.ok("1 + 1") == "2"


@pytest.mark.parametrize(
    "line",
    [
        "OperationalError: postgresql://anna:{}@db/main refused",
        "    os.environ['OPENAI_API_KEY'] = '{}'",
        '    login(token="{}")',
        "{{'Authorization': 'Bearer {}'}}",
        "GET https://example.org/v1?page=2&api_key={}&n=1",
        "password: {}",
    ],
)
def test_a_credential_in_the_output_is_hidden(line):
    assert redacted(line.format("open-sesame"), {}) == line.format("***")


def test_an_ordinary_error_is_not_hidden():
    text = (
        'File "/home/anna/environments/0123456789abcdef0123456789abcdef/lib/keys.py", line 3\n'
        "KeyError: 'learning_rate'\nAuthenticationError: invalid key\nCurrent thread 0x00007f1c2a3b4740"
    )
    assert redacted(text, {"SSH_AUTH_SOCK": "/home/anna", "PWD": "/home", "MY_KEY": "1"}) == text
    assert redacted("refused: hf_0123456789abcdefghijklmnopqrstuv.", {}) == "refused: hf_***."

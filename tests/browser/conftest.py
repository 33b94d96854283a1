"""One Jupyter server and one browser for these tests, with a page that stays open for each front end.

They are closed before other tests run, because Playwright keeps an event loop running in the main thread.

JupyterLab draws text and widgets some time after their cell has finished. Check the page with Playwright's
`expect`, which waits, or wait for the last element before you read its text.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import textwrap
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.chromium import chromium

both_fronts = pytest.mark.parametrize("shared_front", ["lab", "notebook"], indirect=True)
"""Also runs a test in Notebook 7. With LONG_TESTS=1, all tests that use `front` run there."""
CHROMIUM_ARGS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    # Pages can reach only this machine. Playwright's `route` would do that too, but disables the cache.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--force-color-profile=srgb",
    "--font-render-hinting=none",
]
SERVER_ARGS = [
    "--no-browser",
    "--allow-root",
    "--ip=127.0.0.1",
    "--ServerApp.port_retries=0",
    "--IdentityProvider.token=",
    "--ServerApp.password=",
    "--ServerApp.disable_check_xsrf=True",
    "--LanguageServerManager.autodetect=False",
    "--LabApp.extension_manager=readonly",
    "--LabApp.news_url=None",
    "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate",
    "--LabApp.expose_app_in_browser=True",
    "--JupyterNotebookApp.expose_app_in_browser=True",
]
SETTINGS: dict[str, dict[str, Any]] = {
    "@jupyterlab/apputils-extension:notification": {"fetchNews": "false", "checkForUpdates": False},
    "@jupyterlab/notebook-extension:tracker": {"windowingMode": "none"},
}
POLLING_MS = 50
"""By default, Playwright polls in each animation frame, which makes the browser draw them all."""
KERNEL_READY = """() => {
    const panel = window.jupyterapp?.shell.currentWidget, kernel = panel?.sessionContext?.session?.kernel;
    return kernel && kernel.status === 'idle' && panel.context.isReady }"""
KERNEL_IDLE = "() => window.jupyterapp.shell.currentWidget.sessionContext.session?.kernel?.status === 'idle'"
ADD = """source => {
    const notebook = window.jupyterapp.shell.currentWidget.content, cells = notebook.model.sharedModel;
    cells.insertCell(cells.cells.length, {cell_type: 'code', source, metadata: {trusted: true}});
    return cells.cells.length - 1 }"""
RUN = """([index, wait]) => {
    const app = window.jupyterapp;
    app.shell.currentWidget.content.activeCellIndex = index;
    const ran = app.commands.execute('notebook:run-cell').then(() => 0);
    return wait ? ran : 0 }"""
CLEAR = """() => {
    const cells = window.jupyterapp.shell.currentWidget.content.model.sharedModel;
    cells.deleteCellRange(0, cells.cells.length) }"""
EXECUTE = """async code => {
    const kernel = window.jupyterapp.shell.currentWidget.sessionContext.session.kernel;
    const printed = [], future = kernel.requestExecute({code, store_history: false});
    future.onIOPub = message => printed.push(message.content.text ?? message.content.evalue ?? '');
    const silence = new Promise((_, fail) => setTimeout(fail, 240_000, Error('the kernel did not reply')));
    const reply = await Promise.race([future.done, silence]);
    return [reply.content.status, printed.join('')] }"""


class Front:
    """One page of a front end (``"lab"`` or ``"notebook"``) and the notebook that is open in it."""

    def __init__(self, page: Any, url: str, root: Path, app: str = "lab") -> None:
        self.page, self.url, self.root, self.app = page, url, root, app
        self.name = ""

    def write(self, name: str, *cells: str) -> None:
        """Make a notebook of code cells."""
        import nbformat

        nb = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(source) for source in cells])
        nb.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3", "language": "python"}
        nbformat.write(nb, self.root / name)

    def copy(self, notebook: Path) -> str:
        """Copy a notebook without its outputs to the server's directory, and return its name there."""
        import nbformat

        nb = nbformat.read(notebook, as_version=4)
        for cell in nb.cells:
            if cell.cell_type == "code":
                cell.outputs, cell.execution_count = [], None
        nbformat.write(nb, self.root / notebook.name)
        return notebook.name

    def open(self, name: str, *, kernel: bool = True) -> None:
        """Load the page afresh with a notebook and wait for its kernel."""
        self.name = name
        place = f"doc/workspaces/t{time.time_ns()}/tree/{name}?reset"
        self.page.goto(f"{self.url}/{place if self.app == 'lab' else f'notebooks/{name}'}")
        self.page.wait_for_selector(".jp-Notebook .jp-Cell", timeout=60_000)
        if kernel:
            self.page.wait_for_function(KERNEL_READY, polling=POLLING_MS, timeout=60_000)

    def command(self, name: str) -> None:
        """Execute a command of the front end and wait for what it returns."""
        self.page.evaluate("name => window.jupyterapp.commands.execute(name).then(() => 0)", name)

    def execute(self, code: str) -> str:
        """Run code in the kernel without a cell; returns what it printed."""
        status, printed = self.page.evaluate(EXECUTE, textwrap.dedent(code))
        assert status == "ok", printed
        return str(printed)

    def cell(self, source: str, *, wait: bool = True) -> Any:
        """Add a cell and run it; returns its output area."""
        index = self.page.evaluate(ADD, textwrap.dedent(source).strip())
        self.page.evaluate(RUN, [index, wait])
        return self.output(index)

    def run(self, *indexes: int) -> None:
        """Run cells one after the other, each to its end."""
        for index in indexes:
            self.page.evaluate(RUN, [index, True])

    def start(self, index: int) -> None:
        """Run a cell without waiting for it."""
        self.page.evaluate(RUN, [index, False])

    def run_all(self) -> None:
        """Start a Run All without waiting for it."""
        self.page.evaluate("() => { window.jupyterapp.commands.execute('notebook:run-all-cells') }")

    def clear(self) -> None:
        """Remove every cell."""
        self.page.evaluate(CLEAR)

    def output(self, index: int) -> Any:
        """Locate the output area of one cell, so that a search never matches the source code."""
        return self.page.locator(".jp-Notebook .jp-Cell").nth(index).locator(".jp-Cell-outputArea")

    def save(self) -> dict[str, Any]:
        """Save the notebook and return the file's content."""
        self.command("docmanager:save")
        path = self.root / self.name
        return json.loads(path.read_text())

    def wait_idle(self, timeout: float = 60.0) -> None:
        """Wait until the kernel is idle."""
        self.page.wait_for_function(KERNEL_IDLE, polling=POLLING_MS, timeout=timeout * 1000)


def wait_for_text(area: Any, text: str) -> None:
    """Wait until a user can see the text. A live panel also has a hidden copy for the saved notebook."""
    area.get_by_text(text).locator("visible=true").first.wait_for()


def under_load(milliseconds: float) -> float:
    """Scale a time limit by the load on the machine."""
    return milliseconds * max(1.0, os.getloadavg()[0] / (os.cpu_count() or 1))


@contextlib.contextmanager
def jupyter_server(root: Path, home: Path, timeout: float = 120.0) -> Iterator[str]:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    for plugin, value in SETTINGS.items():
        package, name = plugin.split(":")
        path = home / "settings" / package / f"{name}.jupyterlab-settings"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(value))
    env = {**os.environ, "JUPYTERLAB_SETTINGS_DIR": str(home / "settings")}
    for variable in ("JUPYTERLAB_WORKSPACES_DIR", "JUPYTER_RUNTIME_DIR", "IPYTHONDIR", "LAKESHORE_HOME"):
        folder = home / variable.lower()
        folder.mkdir(mode=0o700, exist_ok=True)
        env[variable] = str(folder)
    url, log = f"http://127.0.0.1:{port}", home / "lab.log"
    command = [
        sys.executable,
        "-m",
        "jupyterlab",
        *SERVER_ARGS,
        f"--port={port}",
        f"--ServerApp.root_dir={root}",
    ]
    with log.open("wb") as out:
        server = subprocess.Popen(
            command, env=env, cwd=root, stdout=out, stderr=out, stdin=subprocess.DEVNULL
        )
        try:
            _await_server(server, f"{url}/api/status", log, time.monotonic() + timeout)
            yield url
        finally:
            server.terminate()
            try:
                server.wait(15)
            except subprocess.TimeoutExpired:
                server.kill()
                server.wait()


def _await_server(server: subprocess.Popen[bytes], url: str, log: Path, deadline: float) -> None:
    while True:
        try:
            urllib.request.urlopen(url, timeout=2).close()
            return
        except (urllib.error.URLError, ConnectionError, TimeoutError):
            if server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"JupyterLab did not start:\n{log.read_text()[-3000:]}") from None
            time.sleep(0.1)


@pytest.fixture(scope="package")
def lab_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """Start JupyterLab in an empty directory, and yield its URL and that directory."""
    root, home = tmp_path_factory.mktemp("lab-root"), tmp_path_factory.mktemp("lab-home")
    with jupyter_server(root, home) as url:
        yield url, root


@pytest.fixture(scope="package")
def driver() -> Iterator[Any]:
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=90_000)
    with sync_playwright() as started:
        yield started


@pytest.fixture(scope="package")
def browser(driver: Any) -> Iterator[Any]:
    """Headless Chromium, driven by Playwright."""
    with contextlib.closing(
        driver.chromium.launch(executable_path=chromium(), args=CHROMIUM_ARGS)
    ) as started:
        yield started


@pytest.fixture(scope="module")
def complete_browser(driver: Any) -> Iterator[Any]:
    """Like `browser`, but it can show notifications."""
    program = chromium(is_complete=True)
    if program is None:
        pytest.skip("no Chromium: its headless shell refuses all notifications")
    with contextlib.closing(driver.chromium.launch(executable_path=program, args=CHROMIUM_ARGS)) as started:
        yield started


def _page(browser: Any) -> Any:
    context = browser.new_context(viewport={"width": 1100, "height": 900})
    context.set_default_timeout(90_000)
    return context.new_page()


@pytest.fixture
def lab(lab_server: tuple[str, Path], browser: Any) -> Iterator[Front]:
    """A fresh JupyterLab page that can only reach this machine."""
    url, root = lab_server
    page = _page(browser)
    yield Front(page, url, root)
    page.context.close()


_SETUP = (Path(__file__).parent / "setup_cell.py").read_text()


FRONT_ENDS = ["lab", pytest.param("notebook", marks=pytest.mark.long)]


def open_front(browser: Any, lab_server: tuple[str, Path], app: str, name: str) -> Front:
    """Open a new page with an empty notebook."""
    front = Front(_page(browser), *lab_server, app)
    front.write(name, "")
    front.open(name)
    return front


def reset(front: Front) -> None:
    """Remove the cells, jobs and live panels of a page."""
    front.clear()
    front.execute(_SETUP)


@pytest.fixture(scope="package", params=FRONT_ENDS)
def shared_front(
    request: pytest.FixtureRequest, lab_server: tuple[str, Path], browser: Any
) -> Iterator[Front]:
    """A page that stays open, with one notebook and one kernel."""
    front = open_front(browser, lab_server, request.param, f"{request.param}.ipynb")
    yield front
    front.page.context.close()


@pytest.fixture
def front(shared_front: Front) -> Iterator[Front]:
    """The shared page, after a `reset`."""
    reset(shared_front)
    yield shared_front
    shared_front.page.set_viewport_size({"width": 1100, "height": 900})

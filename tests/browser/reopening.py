"""A Jupyter that can be quit and killed, and pages with notebooks on the durable kernel."""

import contextlib
import json
import re

import httpx
import nbformat
import psutil
from playwright.sync_api import expect
from support.processes import processes_of
from support.waiting import wait_until

from tests.browser.conftest import Front, _page, jupyter_server

PANEL = "window.jupyterapp.shell.currentWidget"
WIDGET = "application/vnd.jupyter.widget-view+json"


def gate(name):
    """Return code that waits for a file."""
    return f"while not os.path.exists({str(name)!r}): time.sleep(0.05)\n"


class Tab(Front):
    @property
    def item(self):
        return self.page.locator(".lakeshore-state")

    @property
    def prompts(self):
        return self.page.locator(".jp-Notebook .jp-InputPrompt")

    def wait_for_kernel(self):
        expect(self.item).to_contain_text("saved")
        return self

    def reload(self):
        self.open(self.name, kernel=False)
        return self.wait_for_kernel()

    def sources(self):
        return self.page.evaluate(f"{PANEL}.content.widgets.map(cell => cell.model.sharedModel.source)")

    def is_modified(self):
        return self.page.evaluate(f"{PANEL}.context.model.dirty")

    def edit(self, index, source):
        script = f"([index, source]) => {PANEL}.content.widgets[index].model.sharedModel.setSource(source)"
        self.page.evaluate(script, [index, source])

    def on_cell(self, index, command):
        self.page.evaluate(f"{PANEL}.content.deselectAll(); {PANEL}.content.activeCellIndex = {index}")
        self.command(command)

    def save(self):
        self.page.evaluate(f"{PANEL}.context.save()")
        # The relay has the extension's report of the save when it answers a later request.
        self.page.evaluate(f"{PANEL}.sessionContext.session.kernel.requestKernelInfo()")
        return json.loads((self.root / self.name).read_text())

    def notification(self, text):
        return self.page.locator(".Toastify__toast", has_text=text)


class Jupyter:
    def __init__(self, browser, root, home):
        self.root = root
        self.home = home
        self._server = contextlib.ExitStack()
        self._context = _page(browser).context
        self.start()

    def start(self):
        self.url = self._server.enter_context(jupyter_server(self.root, self.home))

    def quit(self):
        self._server.close()

    def kill(self):
        option = f"--ServerApp.root_dir={self.root}"
        (server,) = [
            each for each in psutil.process_iter(["cmdline"]) if option in (each.info["cmdline"] or ())
        ]
        relays = server.children()
        server.kill()
        self.quit()
        wait_until(lambda: not set(relays) & set(self.processes()))

    def processes(self):
        return processes_of(self.home / "lakeshore_home")

    def write(self, name, *cells, kernel="lakeshore"):
        """Write a notebook into a directory of its own, and return its path."""
        path = self.root / name / "train.ipynb"
        path.parent.mkdir()
        notebook = nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, cells)))
        notebook.metadata["kernelspec"] = {"name": kernel, "display_name": kernel, "language": "python"}
        nbformat.write(notebook, path)
        return path

    def tab(self, app="lab"):
        page = self._context.new_page()
        page.set_viewport_size({"width": 1400, "height": 2000})
        page.on("dialog", lambda dialog: dialog.accept())
        return Tab(page, self.url, self.root, app)

    def open(self, path, app="lab"):
        tab = self.tab(app)
        tab.name = str(path.relative_to(self.root))
        return tab.reload()

    def close_tabs(self):
        for page in self._context.pages:
            page.close()

    def shut_down_kernels(self):
        with httpx.Client(base_url=self.url, trust_env=False, timeout=60) as client:
            for session in client.get("/api/sessions").json():
                client.delete(f"/api/sessions/{session['id']}")

    def close(self):
        self._context.close()
        self.quit()
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                process.kill()


def comparable(notebook):
    """Return the cells of a notebook without ids, and without our status lines, which depend on the time."""
    cells = []
    for cell in nbformat.reads(json.dumps(notebook), 4).cells:
        outputs = []
        for output in cell.outputs:
            if "data" in output and re.match("lakeshore: |$", output.data.get("text/plain", "")):
                continue
            if WIDGET in output.get("data", ()):
                output.data[WIDGET] = bool(output.data[WIDGET]["model_id"])
            if outputs and "name" in output and outputs[-1].get("name") == output.name:
                outputs[-1].text += output.text
            else:
                outputs.append(output)
        cells.append((cell.source, cell.execution_count, cell.metadata, outputs))
    return cells

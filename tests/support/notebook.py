"""A notebook file with its kernel, and what the tests ask of a durable kernel."""

import contextlib
import io
import json
import os
import re
import time
import uuid

import nbformat
import psutil

from lakeshore.kernel.client.pages.extension import KIND
from lakeshore.kernel.client.records import all_records
from lakeshore.kernel.client.sites import site_of
from lakeshore.kernel.client.specs import Spec
from support.kernel import SECONDS, Kernel
from support.processes import let_coverage_report, processes_of
from support.waiting import wait_until


class Notebook(Kernel):
    """A notebook in JupyterLab, which tells the kernel its name and the ids of its cells.

    A notebook without a `name` has no file. Unless it `saves`, its file never changes.
    """

    def __init__(self, folder, name="train.ipynb", kernel="lakeshore", saves=True):
        self.saves = saves
        self.path = name and folder / name
        exists = name and self.path.exists()
        self.document = nbformat.read(self.path, 4) if exists else nbformat.v4.new_notebook()
        self.save()
        super().__init__(folder, spec=kernel, env={"JPY_SESSION_NAME": str(self.path)} if name else {})

    def save(self):
        if self.path and self.saves:
            nbformat.write(self.document, self.path)

    def send(self, code, **options):
        """Add a cell, save the notebook, and queue the cell. Its error aborts the cells behind it."""
        cell = nbformat.v4.new_code_cell(code, id=uuid.uuid4().hex)
        self.document.cells.append(cell)
        self.save()
        return super().send(code, cell_id=cell.id, **{"allow_stdin": True, "stop_on_error": True, **options})

    @property
    def record(self):
        return record_of(self)

    def survey(self):
        record = self.record
        return site_of(Spec(record.spec, record.host)).surveys(record.id)[0]

    def wait_until_saved(self):
        wait_until(lambda: time.sleep(0.1) or self.survey().n_unsaved == 0, timeout=SECONDS)

    def kill(self):
        """Kill the ipykernel's process once it is saved. Its parent is the keeper, a child of the worker."""
        process = self.process()
        self.wait_until_saved()
        process.kill()
        wait_until(lambda: not process.is_running())

    def recall(self):
        """Ask as the extension does. Return the runs, and the contents of their stored messages."""
        request = self.client.session.msg(KIND, {"action": "recall", "shown": {}, "cursor": 0})
        self.client.shell_channel.send(request)
        contents = []
        while True:
            # Not `receive`: the output that comes before the answer is among the stored messages.
            message = self.client.get_iopub_msg(timeout=self.timeout)
            part = message["metadata"].get(KIND, {})
            if "runs" in part:
                return part["runs"], contents
            data = io.BytesIO(b"".join(message["buffers"]))
            for _, _, *sizes in part.get("index", ()):
                contents.append(json.loads([data.read(size) for size in sizes][3]))


def record_of(kernel):
    """Return the record of a durable kernel."""
    connection = os.path.realpath(kernel.manager.connection_file)
    return next(each for each in all_records() if each.connection == connection)


def restore_command(text):
    """Return the command with which a hint offers other variables."""
    (command,) = re.findall(r"%lakeshore kernel restore \w+(?=`)", text)
    return command


@contextlib.contextmanager
def notebooks(folder, home, kernel="lakeshore"):
    """Yield a function that opens a `Notebook`. Afterwards, end all local processes."""
    opened = []

    def open_notebook(name="train.ipynb", kernel=kernel, **options):
        opened.append(Notebook(folder, name, kernel, **options))
        return opened[-1]

    try:
        yield open_notebook
    finally:
        let_coverage_report(processes_of(home))
        for each in opened:
            each.close()
        for process in processes_of(home):
            with contextlib.suppress(psutil.Error):
                process.kill()

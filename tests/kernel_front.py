"""A front end for durable kernels. Like JupyterLab, it names its notebook and sends the ids of cells."""

import contextlib
import io
import json
import os
import re
import time
import uuid
from dataclasses import dataclass, field

import nbformat
import psutil
from jupyter_client import KernelManager
from waiting import wait_until

from lakeshore.kernel.client.pages.extension import KIND
from lakeshore.kernel.client.records import all_records
from lakeshore.kernel.client.sites import site_of
from lakeshore.kernel.client.specs import Spec

GATE = "import os, time\nopen('started', 'w').close()\nwhile not os.path.exists('go'): time.sleep(0.05)"
SECONDS = 240


@dataclass
class Seen:
    """What a cell has shown. `text` is all of it, and `status` is that of its reply."""

    stdout: str = ""
    text: str = ""
    value: str | None = None
    error: str | None = None
    status: str | None = None
    count: int | None = None
    is_idle: bool = False
    messages: list = field(default_factory=list, repr=False)


class Notebook:
    def __init__(self, folder, name="train.ipynb", kernel="lakeshore", saves=True):
        self.saves = saves
        self.path = name and folder / name
        exists = name and self.path.exists()
        self.document = nbformat.read(self.path, 4) if exists else nbformat.v4.new_notebook()
        self.save()
        self.seen = {}
        self.manager = KernelManager(kernel_name=kernel)
        named = {"JPY_SESSION_NAME": str(self.path)} if name else {}
        self.manager.start_kernel(cwd=str(folder), env={**os.environ, **named})
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(SECONDS)

    def save(self):
        if self.path and self.saves:
            nbformat.write(self.document, self.path)

    def send(self, code, **options):
        """Add a cell, save the notebook, and queue the cell."""
        cell = nbformat.v4.new_code_cell(code, id=uuid.uuid4().hex)
        self.document.cells.append(cell)
        self.save()
        content = {"code": code, "silent": False, "store_history": True, "allow_stdin": True, **options}
        message = self.client.session.msg("execute_request", content, metadata={"cellId": cell.id})
        self.seen[message["msg_id"]] = Seen()
        self.client.shell_channel.send(message)
        return message["msg_id"]

    def read_until(self, request, condition):
        """Read output until what a cell has shown meets a condition."""
        while not condition(self.seen[request]):
            message = self.client.get_iopub_msg(timeout=SECONDS)
            kind, content = message["msg_type"], message["content"]
            seen = self.seen.get(message["parent_header"].get("msg_id"), Seen())
            seen.messages.append(message)
            if kind.startswith("comm"):
                continue
            plain = content.get("data", {}).get("text/plain", "")
            seen.is_idle = seen.is_idle or content.get("execution_state") == "idle"
            seen.text += content.get("text", "") + plain + content.get("evalue", "")
            seen.stdout += content["text"] if content.get("name") == "stdout" else ""
            seen.value = plain if kind == "execute_result" else seen.value
            seen.error = content.get("ename", seen.error)
        return self.seen[request]

    def wait(self, request):
        """Return what a queued cell has shown, once it has ended."""
        seen = self.read_until(request, lambda seen: seen.is_idle)
        while seen.status is None:
            reply = self.client.get_shell_msg(timeout=SECONDS)
            answered = self.seen.get(reply["parent_header"]["msg_id"], Seen())
            answered.status = reply["content"]["status"]
            answered.count = reply["content"].get("execution_count")
        return seen

    def run(self, code, **options):
        return self.wait(self.send(code, **options))

    def ok(self, *cells):
        """Run cells that must not fail, and return the last one's value as text."""
        for code in cells:
            seen = self.run(code)
            assert seen.status == "ok", f"{code}\n{seen.error}: {seen.text}"
        return seen.value

    @property
    def record(self):
        connection = os.path.realpath(self.manager.connection_file)
        return next(each for each in all_records() if each.connection == connection)

    def survey(self):
        record = self.record
        return site_of(Spec(record.spec, record.host)).surveys(record.id)[0]

    def wait_until_saved(self):
        wait_until(lambda: time.sleep(0.1) or self.survey().n_unsaved == 0, timeout=SECONDS)

    def process(self):
        """Return the ipykernel's process. Its parent is the keeper, whose parent is the worker."""
        return psutil.Process(int(self.run("print(__import__('os').getpid())", store_history=False).stdout))

    def kill(self):
        """Kill the ipykernel's process once it is saved."""
        process = self.process()
        self.wait_until_saved()
        process.kill()
        wait_until(lambda: not process.is_running())

    def signal(self, number):
        """Signal what Jupyter has started: SIGSTOP is a closed laptop, and SIGKILL is a closed editor."""
        os.killpg(self.manager.provisioner.pgid, number)

    def reload(self):
        """Become another page of the same Jupyter."""
        self.client.stop_channels()
        session = self.manager.session.clone()
        session.session = uuid.uuid4().hex
        self.client = self.manager.client(session=session)
        self.client.start_channels()
        self.client.wait_for_ready(SECONDS)

    def recall(self):
        """Ask as the extension does. Return the runs, and the contents of their stored messages."""
        request = self.client.session.msg(KIND, {"action": "recall", "shown": {}, "cursor": 0})
        self.client.shell_channel.send(request)
        contents = []
        while True:
            message = self.client.get_iopub_msg(timeout=SECONDS)
            part = message["metadata"].get(KIND, {})
            if "runs" in part:
                return part["runs"], contents
            data = io.BytesIO(b"".join(message["buffers"]))
            for _, _, *sizes in part.get("index", ()):
                contents.append(json.loads([data.read(size) for size in sizes][3]))

    def restart(self):
        self.manager.restart_kernel()
        self.client.wait_for_ready(SECONDS)

    def close(self, now=True):
        if self.manager.has_kernel:
            self.client.stop_channels()
            self.manager.shutdown_kernel(now=now)


def restore_command(text):
    """Return the command with which a hint offers other variables."""
    (command,) = re.findall(r"%lakeshore kernel restore \w+(?=`)", text)
    return command


def processes_of(home):
    """Return the workers, keepers and kernels with this LAKESHORE_HOME."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, SystemError):  # macOS: psutil issue 2854
            if process.pid != os.getpid() and process.environ().get("LAKESHORE_HOME") == str(home):
                if "lakeshore." in " ".join(process.cmdline()):
                    found.append(process)
    return found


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
        for each in opened:
            each.close()
        for process in processes_of(home):
            with contextlib.suppress(psutil.Error):
                process.kill()

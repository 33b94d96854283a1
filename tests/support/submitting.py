"""A notebook that submits calls to one kind of worker, and that moves from one project to the next."""

import ast
import contextlib
import itertools
import subprocess

from support.editable import Editable, write
from support.processes import stop_workers

NEXT_PROJECT = """
%reset -f
__spec__ = None
import importlib, os, sys
from lakeshore import SyncQueue, thunk
from lakeshore.analysis.modules import loaded_own_modules
for name in loaded_own_modules():
    if name.partition('.')[0] != 'lab':
        del sys.modules[name]
sys.path[:] = [entry for entry in sys.path if not entry.startswith({projects!r})]
os.chdir({folder!r})
importlib.invalidate_caches()
q = SyncQueue({queue!r})
def wait_for(file):
    import os, time
    while not os.path.exists(file):
        time.sleep(0.01)
"""
WORKERS = {"thread": "", "api": "", "process": "--process", "detached": "--detach"}
"""With "api", calls go through `SyncQueue.submit`, so they run on the worker's thread in the kernel."""


def through_api(calls, queue):
    """Return an expression that submits a call, or each call in a list, without the magic."""

    class Submitting(ast.NodeTransformer):
        def visit_comprehension(self, node):
            return node

        def visit_Call(self, node):
            described = ast.unparse(ast.Call(ast.Name("thunk"), [node.func, *node.args], node.keywords))
            return (
                ast.parse(f"SyncQueue({queue!r}).submit({described}.with_options(retries=0))").body[0].value
            )

    return ast.unparse(Submitting().visit(ast.parse(calls)))


class Submitter:
    """`worker` is one of `WORKERS`, "automatic", or any other word if the test serves the queue ``q``.

    With `one_folder`, each project takes the place of the last. That saves seconds, since a worker imports
    all of the notebook's libraries again for another directory.
    """

    def __init__(self, root, worker, *, one_folder=False, **env):
        self.root = root
        self.worker = worker
        self._one_folder = one_folder
        self.editable = Editable(root)
        self.kernel = self.editable.kernel(root, root / "home", env=env, stderr=subprocess.DEVNULL)
        self.ok = self.kernel.ok
        self.queue = "" if worker == "automatic" else "q"
        self._numbers = itertools.count()
        if worker in WORKERS:
            self.ok(f"%lakeshore worker start q {WORKERS[worker]}")

    def enter(self, files, *cells):
        """Start a project with these files, without the variables and modules of the last one."""
        unused = self.root / "projects" / str(next(self._numbers))
        self.folder = unused.with_name("present") if self._one_folder else unused
        if self.folder.exists():
            self.folder.rename(unused)
        self.folder.mkdir(parents=True)
        self.write(files)
        places = {"projects": str(self.folder.parent), "folder": str(self.folder)}
        self.ok(NEXT_PROJECT.format(queue=self.queue or "default", **places), *cells)

    def write(self, files):
        for name, text in files.items():
            write((self.editable.package.parent if name.startswith("lab/") else self.folder) / name, text)

    def submit(self, call, name="job", flags="-q"):
        """Submit a call, and return what the cell has shown."""
        cell = f"%%lakeshore submit {self.queue} --retries 0 -o {name} {flags}\n{name} = {call}"
        if self.worker == "api":
            cell = f"{name} = {through_api(call, self.queue)}"
        seen = self.kernel.run(cell)
        assert seen.status == "ok", seen.text
        return seen.text

    def result(self, name="job"):
        self.ok(f"value = %lakeshore result {name} --timeout 120")
        return self.kernel.value("value")

    def call(self, call, flags="-q"):
        self.submit(call, flags=flags)
        return self.result()

    def log(self, name="job"):
        return self.kernel.run(f"%lakeshore logs {name}").text

    @contextlib.contextmanager
    def busy(self):
        """Keep the worker busy, so that the jobs of the block start only after it."""
        gate = self.root / f"gate-{next(self._numbers)}"
        self.submit(f"wait_for({str(gate)!r})", "gate")
        try:
            yield
        finally:
            gate.touch()

    def close(self):
        self.kernel.close()
        stop_workers(self.root / "home")

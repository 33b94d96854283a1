"""A notebook with a worker of its own, and a stand-in for a large library."""

import json
import os
import subprocess

import psutil

from support.editable import write
from support.processes import alive, wait_until_blocked
from support.submitting import Submitter
from support.waiting import wait_until

LIBRARY = """
import json, os, sys, time
MODE = os.environ.get("MODE")
PID, FOLDER = os.getpid(), os.getcwd()
os.environ["SET_BY_IMPORT"] = "1"
with open({log!r}, "a") as log:
    print(json.dumps([os.getpid(), MODE, FOLDER]), file=log)
if "ipykernel" not in sys.modules and os.path.exists({extra!r}):
    exec(open({extra!r}).read())
"""
"""It gets the name xarray. In a worker, it also runs `extra`."""


class SparesSubmitter(Submitter):
    def __init__(self, root, **env):
        super().__init__(root, "served here", **env)
        self.imports = root / "imports.log"
        self.extra = root / "extra.py"
        self.imports.touch()
        self.packages = next((root / "env").glob("lib/python*/site-packages"))
        self.install("xarray/__init__.py", LIBRARY.format(log=str(self.imports), extra=str(self.extra)))
        self.install("xarray-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: xarray\nVersion: 1\n")
        self.install("xarray-1.dist-info/RECORD", "xarray/__init__.py,,\n")
        command = [self.editable.python, "-m", "lakeshore.daemon", "--queue=q"]
        variables = {**os.environ, **env, "LAKESHORE_HOME": str(root / "home")}
        self.daemon = subprocess.Popen(command, cwd=root, env=variables, stderr=subprocess.DEVNULL)
        self.ok(
            "from lakeshore.notebook.preload_plans import send_to",
            "from lakeshore.planes.default import default_plane",
            "send_to(default_plane(), 'q')",
        )

    def install(self, name, text):
        write(self.packages / name, text)

    def importers(self):
        """Return the id, the MODE and the directory of each process that has begun to import the library."""
        rows = [json.loads(line) for line in self.imports.read_text().splitlines()]
        kernel = self.kernel.value("__import__('os').getpid()")
        return [row for row in rows if row[0] != kernel]

    def prepared(self, mode=None):
        """Wait until a spare has imported the library for the present project, and return its id."""

        def found():
            wanted = [mode, str(self.folder)]
            rows = (row for row in self.importers() if row[1:] == wanted)
            return next((row[0] for row in rows if alive(row[0])), None)

        pid = wait_until(found)
        wait_until_blocked(psutil.Process(pid))
        return pid

    def close(self):
        self.daemon.terminate()
        self.daemon.wait()
        super().close()

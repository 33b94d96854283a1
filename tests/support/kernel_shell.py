"""``lakeshore kernel run`` and its siblings as real processes, as a script or a coding agent starts them."""

import json
import shlex
import subprocess
import sys
from typing import NamedTuple

from support.kernel import SECONDS

LAKESHORE = [sys.executable, "-m", "lakeshore.cli"]
STILL_RUNNING = 4


class Done(NamedTuple):
    code: int
    stdout: str
    stderr: str

    @property
    def json(self):
        return json.loads(self.stdout)

    @property
    def rest(self):
        """The arguments of the command that gets the rest."""
        program, group, *arguments = shlex.split(self.stderr.splitlines()[-1])
        assert (program, group) == ("lakeshore", "kernel")
        return arguments


def start(*arguments, **options):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen([*LAKESHORE, "kernel", *map(str, arguments)], bufsize=0, **pipes | options)


def finish(process, stdin=b""):
    stdout, stderr = process.communicate(stdin, timeout=SECONDS)
    return Done(process.returncode, (stdout or b"").decode(), stderr.decode())


def kernel(*arguments, stdin=b"", **options):
    return finish(start(*arguments, **options), stdin)


def value_of(path, code):
    """Run code that must not fail, and return its result as text."""
    done = kernel("run", path, "-c", code, "--json")
    assert done.code == 0, done
    return done.json["result"]

"""The guide names everything that is replaced in the standard library and in a shell, and all is restored."""

import json
import re
import subprocess
import sys
from pathlib import Path

GUIDE = Path(__file__).parents[2] / "docs" / "patches.md"
PROGRAM = """
import concurrent.futures.thread, getpass, json, multiprocessing.reduction, sys, types
import joblib
from IPython.core.interactiveshell import InteractiveShell

shell = InteractiveShell.instance()
modules = [each for name, each in sys.modules.items() if name.partition(".")[0] in sys.stdlib_module_names]
classes = [each for module in modules for each in vars(module).values() if isinstance(each, type)]
owners = [*modules, *classes, shell, shell.display_pub]

def functions():
    return {
        (index, name): value
        for index, owner in enumerate(owners)
        for name, value in list(vars(owner).items())
        if name in ("stdout", "stderr") or (callable(value) and not isinstance(value, type))
    }

before = functions()
lazy = {  # since Python 3.15, their first use replaces these
    (index, name)
    for index, module in enumerate(modules)
    for name, value in vars(module).items()
    if type(value) is getattr(types, "LazyImportType", None)
}

def original(key):
    owner = owners[key[0]]
    if key in before or not isinstance(owner, type):
        return before.get(key)
    return getattr(super(owner, owner), key[1], None)  # in Python 3.13, `Path` inherits `exists`

def replaced():
    now = functions()
    keys = (before.keys() | now.keys()) - lazy
    return sorted({key[1] for key in keys if original(key) is not now.get(key)})

# The task is sent by value, and must run in this process, so it finds this function through a library.
import math
math.replaced = replaced
before = functions()

def task():
    return math.replaced()

import lakeshore, lakeshore.joblib
found = {"imported": replaced()}
shell.run_line_magic("load_ext", "lakeshore")
q = lakeshore.SyncQueue("q")
with q.worker(), joblib.parallel_config("lakeshore", queue=q, study="s"):
    [found["running"]] = joblib.Parallel()([joblib.delayed(task)()])
shell.run_line_magic("unload_ext", "lakeshore")
print(json.dumps(found | {"unloaded": replaced()}))
"""


def test_all_patches_are_listed_and_restored(home, tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["imported"] == found["unloaded"] == []
    assert {"stdout", "run_code", "isfile", "start", "publish"} <= set(found["running"])
    listed = set(re.findall(r"(\w+)`", GUIDE.read_text("utf-8")))
    assert set(found["running"]) - listed == set()

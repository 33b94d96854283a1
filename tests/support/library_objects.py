"""Goes through the loaded modules, and checks that their modules and markers keep their identity elsewhere.

Run it with the modules to import. It prints the objects that another process loads as copies, and the number
of those that it has checked. It finds the markers by its own rule, which is simpler than that of the product.
"""

import importlib
import json
import pickle
import subprocess
import sys
import warnings
from types import FunctionType, ModuleType

from lakeshore.analysis.modules import is_own, is_standard_or_ours, namespace_of
from lakeshore.functions import pickler

CONSTANTS = (str, int, float, bool, type(None))
SKIPPED = ("lakeshore", "__", "IPython")
"""The objects of IPython are parts of a kernel, which a call must not take along."""


def is_marker(value):
    kind = type(value)
    if kind is object:
        return True
    is_python = all("__dict__" in vars(base) or "__slots__" in vars(base) for base in kind.__mro__[-2:-1])
    if (
        not is_python
        or issubclass(kind, (type, ModuleType, FunctionType))
        or kind.__eq__ is not object.__eq__
    ):
        return False
    if not all(base.__flags__ & 1 << 10 and base.__flags__ & 1 << 9 for base in kind.__mro__[:-1]):
        return False
    if hasattr(kind, "__setstate__") or hasattr(kind, "__del__") or kind.__basicsize__ > 128:
        return False
    state = object.__getstate__(value)
    tables = filter(None, state if type(state) is tuple else [state])
    values = [item for table in tables for item in table.values()]
    return len(values) <= 3 and all(type(item) in CONSTANTS for item in values)


def places():
    """Yield the module and the name of each global that must keep its identity."""
    for home, module in list(sys.modules.items()):
        names = namespace_of(module)
        is_library = "site-packages" in str(names.get("__file__")) or is_standard_or_ours(home)
        if not is_library or is_own(module) or home.startswith(SKIPPED):
            continue
        yield home, None
        for name, value in list(names.items()):
            if not str(name).startswith("__") and (issubclass(type(value), ModuleType) or is_marker(value)):
                if value is not sys.modules["__main__"]:
                    yield home, name


def read(home, name):
    return sys.modules[home] if name is None else namespace_of(sys.modules[home])[name]


def send(modules):
    pickles, wrong = {}, []
    for place in places():
        try:
            pickles[place] = pickler.dumps(read(*place))
        except Exception as error:
            wrong.append(f"{place}: {error!r}")
    command = [sys.executable, __file__, "--receive", *modules]
    answer = subprocess.run(command, input=pickle.dumps(pickles), stdout=subprocess.PIPE, check=True)
    print(json.dumps([wrong + json.loads(answer.stdout.splitlines()[-1]), len(pickles)]))


def receive():
    wrong = []
    for place, data in pickle.load(sys.stdin.buffer).items():
        try:
            loaded = pickler.loads(data)
            if place[0] not in sys.modules:
                importlib.import_module(place[0])
            if place[1] is not None and type(read(*place)).__name__ == "lazy_import":
                getattr(sys.modules[place[0]], place[1])  # only the sender has used this import
            if loaded is not read(*place):
                wrong.append(f"{place}: a copy of {type(loaded)}")
        except Exception as error:
            wrong.append(f"{place}: {error!r}")
    print(json.dumps(wrong))


def check(modules, **options):
    """Return the objects that lose their identity after these imports, and the number of all objects."""
    answer = subprocess.run(
        [sys.executable, __file__, *modules], stdout=subprocess.PIPE, check=True, **options
    )
    return json.loads(answer.stdout.splitlines()[-1])


if __name__ == "__main__":
    del sys.path[0]  # this directory has modules with the names of standard ones
    warnings.simplefilter("ignore")
    modules = [name for name in sys.argv[1:] if name != "--receive"]
    for name in modules:
        try:
            importlib.import_module(name)
        except ImportError:
            if not is_standard_or_ours(name):  # otherwise it is for another system
                raise
    receive() if "--receive" in sys.argv else send(modules)

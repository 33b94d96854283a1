"""Send variables between two processes as `%%lakeshore run` does, always through their pickles."""

import gc
import importlib
import multiprocessing
import os
import sys
import textwrap
import warnings
from concurrent.futures import ProcessPoolExecutor

from lakeshore.cells.ending import apply, pack_changes, variables_in
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.changes import Watch
from lakeshore.cells.pickling.table import Table
from lakeshore.wire.parcel_records import records_to_stored

_workers = []  # in the notebook's process
_tables = []  # in each process, the last one is that of its notebook or its job


class Processes:
    """A notebook and a worker. Variables whose names end in an underscore are not sent."""

    def __init__(self, folder, imports):
        context = multiprocessing.get_context("spawn")
        self._notebook = ProcessPoolExecutor(1, context, _start, (folder, imports))

    def close(self):
        self._notebook.submit(_stop).result()
        self._notebook.shutdown()

    def restart(self):
        self._notebook.submit(_restart).result()

    def plain(self, code):
        self._notebook.submit(_execute, code).result()

    def value(self, expression):
        return self._notebook.submit(_evaluate, expression).result()

    def run(self, code, **environ):
        """Run a cell on a worker that has kept nothing but its imports. Return the notes."""
        return self._notebook.submit(_round_trip, code, environ).result()


def _start(folder, imports):
    os.chdir(folder)
    os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1")
    for name in imports:
        importlib.import_module(name)
    warnings.simplefilter("ignore")
    gc.freeze()
    # Importing takes seconds, so the worker is a fork. It starts now, before the notebook has any objects.
    _workers.append(ProcessPoolExecutor(1, multiprocessing.get_context("fork")))
    _workers[0].submit(_restart).result()


def _stop():
    _workers[0].shutdown()


def _round_trip(code, environ):
    ending, changes = _workers[0].submit(_run, _send(), code, environ).result()
    _take(ending, changes)
    return ending["notes"]


def _restart():
    for table in _tables:  # if the garbage collector finds a loader, its workers take seconds to stop
        table.namespace.clear()
    _tables[:] = [Table({"__name__": "__main__"})]
    if "torch" in sys.modules:
        sys.modules["torch"].utils.hooks.RemovableHandle.next_id = 0
    if "torch._dynamo" in sys.modules:
        sys.modules["torch._dynamo"].reset()
    if "accelerate.state" in sys.modules:
        sys.modules["accelerate.state"].AcceleratorState._reset_state(reset_partial_state=True)
        sys.modules["accelerate.state"].GradientState._reset_state()


def _execute(code):
    exec(textwrap.dedent(code), _tables[-1].namespace)


def _evaluate(expression):
    return eval(expression, _tables[-1].namespace)


def _stored(parcel):
    return records_to_stored(parcel.records), [bytearray(part) for part in parcel.parts]


def _send():
    _tables[:] = [Table(_tables[-1].namespace)]
    packer = Packer(_tables[-1])
    for name, value in variables_in(_tables[-1].namespace).items():
        if not name.endswith("_"):
            packer.add(name, value)
    parcel = packer.pack()
    assert packer.refused == {}, packer.refused
    return _stored(parcel)


def _run(sent, code, environ):
    _restart()
    table = _tables[-1]
    os.environ.update(environ)
    try:
        for name, value, error in unpack(Parcel.read(*sent), table):
            if error is not None:
                raise error
            table.namespace[name] = value
        before = variables_in(table.namespace)
        watch = Watch(table)
        _execute(code)
        ending, parcel = pack_changes(table, before, watch.changes(), {})
    finally:
        for name in environ:
            del os.environ[name]
    return ending, _stored(parcel)


def _take(ending, changes):
    applied = apply(ending, Parcel.read(*changes), _tables[-1], _tables[-1].namespace)
    missing = {name: why for name, why in applied.missing.items() if not name.endswith("_")}
    assert missing == {}, missing
    assert applied.stale == [], [_tables[-1].objects[number] for number in applied.stale]

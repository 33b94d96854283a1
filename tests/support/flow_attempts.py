"""Run, save and resume rewritten code within this process."""

import ast
import contextlib
import functools
import itertools
import linecache
import random
from types import SimpleNamespace

import pytest

from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume import live, position, variables
from lakeshore.cells.resume.entries.calls import Entries
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.pace import DEPTHS
from lakeshore.cells.resume.session import Reducers

_files = (f"<generated cell {n}>" for n in itertools.count())


class Killed(BaseException):
    pass


class StartsAgain(BaseException):
    pass


def define(text, names):
    file = next(_files)
    linecache.cache[file] = (len(text), None, text.splitlines(keepends=True), file)
    exec(compile(text, file, "exec", dont_inherit=True), names)


class Attempt:
    """Runs a cell in this process. It is saved and killed at its point number `last`."""

    def __init__(self, names, last=None):
        self.names = names
        self.last = last
        self.lines = []
        self.saved = None
        self.file = next(_files)
        self.flow = Flow(names, self.file, self.on_point, pytest.fail)
        self.flow.entries = Entries(self.flow, self)
        self.obstacles = []

    def name_obstacle_at(self, depth, obstacle):
        self.obstacles.append(obstacle)

    def start_again(self, reason):
        raise StartsAgain(reason)

    def on_point(self, point):
        self.lines.append(point.place.statement.lineno)
        if len(self.lines) != self.last:
            return
        at = position.capture(self.flow, point, self.names)
        aspects = [Reducers(SimpleNamespace(namespace=self.names))]
        packer = Packer(Table(self.names).fork(functools.partial(variables.reduce_with, aspects)))
        for name, value in (variables_in(self.names) | at.values).items():
            packer.add(name, value)
        parcel = packer.pack()
        assert not packer.refused, packer.refused
        self.saved = at.frames, parcel, random.getstate()
        raise Killed

    def restore(self, frames, parcel, state):
        with live.resuming():
            values = {name: value for name, value, _ in unpack(parcel, Table(self.names))}
        self.names.update(variables_in(values))
        self.flow.resume(position.activations(frames, values, self.names))
        random.setstate(state)

    def run(self, cell):
        linecache.cache[self.file] = (len(cell), None, cell.splitlines(keepends=True), self.file)
        with self.flow.installed(), contextlib.suppress(Killed):
            for depth in DEPTHS:
                self.flow.enable(depth, True)
            tree = self.flow.transform(ast.parse(cell))
            exec(compile(tree, self.file, "exec", dont_inherit=True), self.names)
        return self


def fresh(*cells):
    names = {"__name__": "__main__"}
    for cell in cells:
        define(cell, names)
    return names

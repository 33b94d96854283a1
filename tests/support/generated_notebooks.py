"""Random notebooks in the format of `sweeping`. They are deterministic, and stay in their directory."""

from __future__ import annotations

import random
import re
from typing import NamedTuple

IMPORTS = """\
import copy, dataclasses, functools, os, random, types
from pathlib import Path
import numpy as np
random.seed(0)
np.random.seed(0)"""
SETTINGS = [
    ("size", "size = VALUE"),
    ("size", "size: int = VALUE"),
    ("size", "epochs, size = 3, VALUE"),
    ("cfg['size']", "cfg = {'size': VALUE, 'epochs': 3}"),
    ("cfg.size", "cfg = types.SimpleNamespace(size=VALUE)"),
    ("cfg.size", "@dataclasses.dataclass\nclass Config:\n    size: int = VALUE\ncfg = Config()"),
    ("CFG.size", "class CFG:\n    size = VALUE"),
]
"""What is swept, and the cell that assigns it."""

# <list> is a variable of that kind, <+list> is a new or reassigned one, and <-list> is one that ends there.
# <n> is an integer expression. A placeholder that is repeated within a template has the same text.
AS_INTEGER = {
    "number": "{}",
    "list": "sum({})",
    "array": "int({}.sum())",
    "config": "({0}['rate'] + sum({0}['items']))",
    "function": "{}(2)",
    "Class": "{}([1]).total()",
    "model": "{}.total()",
    "rng": "int({}.random() * 99)",
    "path": "sum(Path({}).read_bytes())",
}
CREATIONS = [
    "<+number> = <n> * 2 + 1",
    "<+number> = random.randrange(99)",
    "try:\n    <+number> = 12 // (<n> % 2)\nexcept ZeroDivisionError:\n    <+number> = 5",
    "<+list> = [<n>, 1]",
    "<+list> = [random.randrange(99) for _ in range(<n> % 4 + 1)]",
    "<+list> = <list>",
    "<+list> = <list>[::-1] + [<n>]",
    "<+list> = <config>['items']",
    "<+array> = np.random.randint(99, size=<n> % 4 + 2)",
    "<+array> = np.arange(4)",
    "<+array> = <array>[:2]",
    "<+config> = {'rate': <n>, 'items': <list>}",
    "<+config> = copy.deepcopy(<config>)",
    "def <+function>(x):\n    return x * <global>",
    "def <+function>(x, offset=<n>):\n    return x + offset",
    "def <+function>(x):\n    history.append(x)\n    return len(history)",
    "<+function> = functools.partial(lambda a, x: a + x, <n>)",
    (
        "class <+Class>:\n    scale = <n>\n    def __init__(self, items):\n"
        "        self.items, self.bias = items, <global>\n"
        "    def total(self):\n        return self.scale * sum(self.items) + self.bias"
    ),
    "<+model> = <Class>(<list>)",
    "<+rng> = np.random.default_rng(<n>)",
    "<+rng> = random.Random(1)",
    "text = str(<n>)\n<+path> = '<+path>.txt'\nPath(<+path>).write_text(text)",
    (
        "text = str(<n>)\nos.makedirs('out', exist_ok=True)\n<+path> = Path('out') / '<+path>.txt'\n"
        "with open(<+path>, 'w') as file:\n    file.write(text)"
    ),
]
CHANGES = [
    "<number> += <n>",
    "base = <n>",
    "<list>.append(<n>)",
    "<list>[0] = <n>",
    "if <n> % 2:\n    <list>.append(7)",
    "if <n> % 2:\n    <number> = 7",
    "for i in range(<n> % 3):\n    <list>.append(i)",
    "for each in [<list>, history]:\n    each.append(<n>)",
    "random.shuffle(<list>)",
    "<array> += <n> % 9",
    "<config>['rate'] = <n>",
    "<config>['items'].append(<n>)",
    "<model>.bias += <n>",
    "random.seed(<n>)",
    "np.random.seed(<n> % 99)",
    "print(<n>, np.random.rand())",
]
APPENDS = [
    "with open(<path>, 'a') as file:\n    print(<n>, file=file)",
    "Path(f'{<n> % 7}.mark').write_text('x')",
]
DELETIONS = ["del <-number>", "del <-list>", "del <-array>", "del <-config>"]
SAVE = """\
with open('log.txt', 'a') as log:
    print(result, file=log)
result += [os.path.exists('best.txt'), Path('log.txt').read_text()]
result += sorted(map(str, Path().glob('*.mark')))
Path('best.tmp').write_text(str(result))
os.replace('best.tmp', 'best.txt')
Path(f'result-{result[0]}.txt').write_text(str(result))"""
_PLACEHOLDER = re.compile(r"<([+-]?)(\w+)>")


class Notebook(NamedTuple):
    name: str
    """The swept variable or entry."""
    cells: list[str]
    history: list[str]
    """The cells that the user has run before the sweep, some of them repeatedly."""


def generate(seed):
    rng = random.Random(seed)
    name, setting = rng.choice(SETTINGS)
    writer = _Writer(rng)
    cells = [IMPORTS, "base, history = 1, []", writer.cell(CREATIONS), setting, f"derived = {name} * 11"]
    writer.globals += [name, "derived"]
    cells += [writer.cell(CREATIONS + CHANGES + APPENDS + DELETIONS) for _ in range(rng.randint(4, 9))]
    histories = [
        cells,
        cells,
        [*cells[:4], *cells[3:]],
        [*cells, IMPORTS.partition("\n")[0], "derived"],
        [*(cell.replace("VALUE", "9") for cell in cells), *cells],
    ]
    return Notebook(name, [*cells, writer.last_cell()], rng.choice(histories))


class _Writer:
    """Fills in templates, and keeps track of the variables that exist."""

    def __init__(self, rng):
        self.rng = rng
        self.kinds = {}
        self.globals = ["base"]

    def cell(self, templates):
        return "\n".join(self._statement(templates) for _ in range(self.rng.randint(1, 4)))

    def last_cell(self):
        # Some variables stay unread, so that a job does not need every statement.
        read = [self._read(name) for name in self.kinds if self.rng.random() < 0.7]
        parts = ", ".join(["derived", *read, "random.random()", "np.random.rand()"])
        return f"{self.cell(CHANGES)}\nresult = [{parts}]\n{SAVE}"

    def _statement(self, templates):
        template = self.rng.choice([each for each in templates if self._is_possible(each)])
        texts = {place: self._text(*place) for place in _PLACEHOLDER.findall(template)}
        for (sign, kind), name in texts.items():
            if sign == "+":
                self.kinds[name] = kind
            elif sign == "-":
                del self.kinds[name]
        return _PLACEHOLDER.sub(lambda match: texts[match.groups()], template)

    def _is_possible(self, template):
        needed = {kind for sign, kind in _PLACEHOLDER.findall(template) if sign != "+"}
        return needed <= {"n", "global", *self.kinds.values()}

    def _text(self, sign, kind):
        if sign == "+":
            return f"{kind}{self.rng.randrange(3)}"
        if kind == "n" and self.kinds and self.rng.random() < 0.6:
            return self._read(self.rng.choice(list(self.kinds)))
        if kind in ("n", "global"):
            return self.rng.choice(self.globals)
        return self.rng.choice([name for name in self.kinds if self.kinds[name] == kind])

    def _read(self, name):
        return AS_INTEGER[self.kinds[name]].format(name)

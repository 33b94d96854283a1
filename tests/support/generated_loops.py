"""Generate cells whose loops, blocks and functions have side effects on variables, files and output."""

from __future__ import annotations

import random
import textwrap

START = """
import contextlib, random
random.seed(5)
total, trace, shared = 1, [], {"items": []}
alias = shared["items"]

class Batches:
    '''Its `__iter__` starts it again, so calling that twice would show.'''
    def __init__(self):
        self.n_starts = 0
    def __iter__(self):
        self.n_starts += 1
        self.left = [1, 2, 3]
        random.shuffle(self.left)
        return self
    def __next__(self):
        if not self.left:
            raise StopIteration
        return self.left.pop()

class Block:
    def __init__(self, name, swallows=False):
        self.name, self.swallows = name, swallows
    def __enter__(self):
        trace.append(f"enter {self.name}")
        return self
    def __exit__(self, kind, *rest):
        trace.append(f"exit {self.name} {kind and kind.__name__}")
        return self.swallows and kind is KeyError

class Base:
    def scale(self):
        return 3
"""
RESULT = "total, trace, alias, alias is shared['items'], random.random()"

_LOOPS = (
    "for {name} in range(3):",
    "for {name} in Batches():",
    "for {name} in sorted([random.randrange(9), total % 7]):",
    "for _, ({name}, _) in enumerate(zip([4, 5], 'ab')):",
    "for {name} in map(abs, reversed(range(2))):",
)


class _Writer:
    def __init__(self, seed, effects):
        self.random = random.Random(seed)
        self.effects = effects
        self.n_names = 0
        self.definitions = []

    def name(self):
        self.n_names += 1
        return f"v{self.n_names}"

    def block(self, room, names, *, in_loop=False, in_function=False):
        n_statements = self.random.randint(1, 3)
        return "\n".join(self.statement(room, names, in_loop, in_function) for _ in range(n_statements))

    def statement(self, room, names, in_loop, in_function):
        def inner(*more, is_loop=in_loop):
            text = self.block(room - 1, [*names, *more], in_loop=is_loop, in_function=in_function)
            return textwrap.indent(text, "    ")

        choose = self.random.choice
        name = self.name()
        value = choose(names)
        kind = choose(["simple", "for", "for", "while", "if", "with", "try", "call"]) if room else "simple"
        if kind == "for":
            otherwise = choose(["", f"\nelse:\n    trace.append('else {name}')"])
            return f"{choose(_LOOPS).format(name=name)}\n{inner(name, is_loop=True)}{otherwise}"
        if kind == "while":
            return f"{name} = 0\nwhile ({name} := {name} + 1) < 3:\n{inner(name, is_loop=True)}"
        if kind == "if":
            return f"if (total + {value}) % 2:\n{inner()}\nelse:\n{inner()}"
        if kind == "with":
            blocks = f"Block('{name}', True) as {name}, Block(str({value}))"
            return f"with {blocks}:\n{inner()}\n    trace.append({name}.name)\n    {{}}[{value}]"
        if kind == "try":
            handlers = f"except KeyError:\n    trace.append('caught')\nfinally:\n    trace.append('{name}')"
            return f"try:\n{inner()}\n    {{0: 0}}[total % 2]\n{handlers}"
        if kind == "call":
            return self.call(name, value, room)
        simple = [
            f"total = (total * 31 + {value} + random.randrange(100)) % 9973",
            f"trace.append(('{name}', {value}, total))",
            f"shared['items'].append({value})",
            *(effect.format(name=name, value=value) for effect in self.effects),
        ]
        if in_loop:
            simple += [f"if random.random() < 0.2: {choose(['break', 'continue'])}"]
        if in_function:
            simple += ["local += add(1)", "if random.random() < 0.1: return local"]
        return choose(simple)

    def call(self, name, value, room):
        body = self.block(room - 1, ["given", "local"], in_function=True)
        prologue = (
            "global total\nlocal = given + more\ncount: int = 0\n"
            "def add(n):\n    nonlocal count\n    count += n\n    return count\n"
        )
        body = textwrap.indent(f"{prologue}{body}\nreturn local + count", "    ")
        if self.random.random() < 0.5:
            self.definitions.append(f"def {name}(given, /, *, more=2):\n{body}")
            call = f"{name}({value})"
        else:
            method = f"def run(self, given, more=2):\n{body} + super().scale() + self.__own"
            self.definitions.append(f"class {name}(Base):\n    __own = 4\n{textwrap.indent(method, '    ')}")
            call = f"{name}().run({value})"
        return self.random.choice([call, f"total = {call}", f"total += {call}", f"trace.append({call})"])


def generate(seed, effects=(), room=3):
    """Return a cell of definitions, and one that uses them. Both run after `START`.

    `effects` are further statements, in which ``{name}`` is a unique word and ``{value}`` a number.
    """
    writer = _Writer(seed, effects)
    before = writer.block(1, ["total"])
    body = textwrap.indent(writer.block(room, ["total", "epoch"], in_loop=True), "    ")
    each_epoch = "".join(f"    {effect.format(name='epoch', value='epoch')}\n" for effect in effects)
    after = writer.block(2, ["total"])
    cell = f"{before}\nfor epoch in range(4):\n{each_epoch}{body}\n{after}\n"
    return "\n".join([*writer.definitions, ""]), cell

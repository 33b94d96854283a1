"""Generate cells whose loops, blocks and functions have side effects on variables, files and output."""

from __future__ import annotations

import random
import textwrap

START = """
import contextlib, functools, random
import click
random.seed(5)
total, trace, shared = 1, [], {"items": [], "sum": 0}
alias = shared["items"]

counts = type('Counts', (), {})()
counts.sum = 0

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

class Mode(contextlib.ContextDecorator):
    '''A library calls it on the way to a function. It counts its blocks, so entering twice would show.'''
    n_entered = 0
    def __enter__(self):
        self.n_entered += 1
        self.draw = random.random()
    def __exit__(self, kind, *rest):
        trace.append(("mode", self.n_entered, self.draw, kind))

def wrapped(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs) + 1)

def noted(value):
    '''Shows when and how often an operand is evaluated.'''
    trace.append(("noted", value, total))
    return value

class Base:
    def scale(self):
        return 3
"""
RESULT = "total, trace, counts.sum, shared, alias, alias is shared['items'], random.random()"

_LOOPS = (
    "for {name} in range(3):",
    "for {name} in Batches():",
    "for {name} in sorted([random.randrange(9), total % 7]):",
    "for _, ({name}, _) in enumerate(zip([4, 5], 'ab')):",
    "for {name} in map(abs, reversed(range(2))):",
)
_DECORATORS = ("", "", "@Mode()\n", "@wrapped\n", "@functools.lru_cache(0)\n", "@Mode()\n@wrapped\n")
_EXPRESSIONS = (
    "{call}",
    "{call}",
    "total * 2 + {call}",
    "noted(1) - {call} - noted(2)",
    "{{**shared, 'a': noted(3), 'b': {call}}}['b']",
    "max(*alias[:2], noted(4), {call}, key=abs)",
    "noted(total % 2) and {call} or {call}",
    "({call} if noted(total % 3) else -{call})",
    'len(f"{{total}} {{{call}:>{{noted(5)}}}}")',
    "sum([total + {call} for _ in 'ab'])",
    "{{k: {call} for k in noted('ab')}}['a']",
    "noted(noted({call}) + sum(noted(k) for k in (6, 7)))",
    "(found := {call}) + found",
)
_STATEMENTS = (
    "{value}",
    "total = ({value}) % 9973",
    "total += {value}",
    "trace.append({value})",
    "shared[noted('sum')] += {value}",
    "counts.sum += {value}",
    "if ({value}) % 2: trace.append('odd')",
    "for _ in range(({value}) % 2): trace.append('once')",
    "assert ({value}) != 0.5",
    "with contextlib.suppress(KeyError): raise KeyError({value})",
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
        choose = self.random.choice
        decorators = choose(_DECORATORS)
        kind = choose(["function", "function", "partial", "method", "object", "command"])
        if kind == "command":
            options = "@click.option('--given', type=int)\n@click.option('--more', default=2)\n"
            self.definitions.append(
                f"@click.command()\n{options}{decorators}def {name}(given, more):\n{body}"
            )
            call = f"{name}(['--given', str({value})], 'name', standalone_mode=False)"
        elif kind in ("function", "partial"):
            self.definitions.append(f"{decorators}def {name}(given, /, *, more=2):\n{body}")
            call = f"{name}({value})" if kind == "function" else f"functools.partial({name}, more=3)({value})"
        else:
            run = "run" if kind == "method" else "__call__"
            method = f"{decorators}def {run}(self, given, more=2):\n{body} + super().scale() + self.__own"
            self.definitions.append(f"class {name}(Base):\n    __own = 4\n{textwrap.indent(method, '    ')}")
            call = f"{name}().run({value})" if kind == "method" else f"{name}()({value})"
        return choose(_STATEMENTS).format(value=choose(_EXPRESSIONS).format(call=call))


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


def generate_script(seed, effects=()):
    """Return a script that does the same. It ends by assigning `result`."""
    definitions, cell = generate(seed, effects)
    if seed % 2:
        main = f"def main():\n    global total\n{textwrap.indent(cell, '    ')}"
        cell = f"{main}\nif __name__ != 'imported':\n    main()\n"
    header = "'A script.'\nfrom __future__ import annotations"
    return f"{header}\n{START}\n{definitions}\n{cell}\nresult = {RESULT}\n"

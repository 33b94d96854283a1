"""Generates a notebook whose objects share memory and state, and calls that change them.

A call changes everything that it reaches, and then describes it. A lost alias, view, gradient or hook
therefore changes the description. Strides are not described, since a lone view is stored compactly. No tensor
has an autograd graph, which cannot be sent.
"""

import random

N_OBJECTS = 16
N_ROOTS = 3

MODULE = """
RATE, ITEM, TABLE = 1, None, {'k': []}
class Box:
    shared = None
    def __init__(self, item):
        self.item = item
def state():
    return [RATE, ITEM, TABLE, Box.shared]
"""

DEFINITIONS = """
import collections, dataclasses, functools, types
import numpy as np, torch
from torch.nn.utils import prune

@dataclasses.dataclass
class Pair:
    left: object
    right: object
    def parts(self, k):
        return self.left, self.right

def closures(item):
    count = 0
    def add(k):
        nonlocal count
        count += k
        return item
    return add, lambda k: count

def counting(calls):
    def hook(module, inputs, output):
        calls.append(len(calls))
        return output + len(calls)
    return hook

def is_usual(array):
    return array.flags.writeable and min(array.strides) >= 0

def parts_of(value, k):
    if isinstance(value, dict):
        return list(value.values())
    if isinstance(value, (list, tuple, collections.deque)):
        return list(value)
    if isinstance(value, torch.nn.Module):
        return list(value.parameters())
    if isinstance(value, torch.optim.Optimizer):
        weights = value.param_groups[0]['params']
        return [*weights, *(value.state[each].get('momentum_buffer') for each in weights)]
    if isinstance(value, torch.Tensor):
        return [value.grad] if value.is_leaf else []
    if hasattr(value, 'item') and not isinstance(value, np.ndarray):
        return [value.item]
    return value.parts(k) if hasattr(value, 'parts') else [value(k)] if callable(value) else []

def reached(roots, k):
    found = {}
    def visit(value):
        if id(value) not in found:
            found[id(value)] = value, parts_of(value, k)
            for part in found[id(value)][1]:
                visit(part)
    visit(roots)
    return found

def change(value, k):
    if isinstance(value, np.ndarray) and value.flags.writeable:
        value += k
    elif isinstance(value, torch.Tensor) and value.requires_grad:
        (value * k).sum().backward()
    elif isinstance(value, torch.Tensor):
        value.data += k
    elif isinstance(value, torch.nn.Module):
        value(torch.ones(2)).sum().backward()
    elif isinstance(value, torch.optim.Optimizer):
        value.step()
    elif isinstance(value, (list, collections.deque)):
        value.append(k)

def used(roots, k):
    for value, _ in reached(roots, k).values():
        change(value, k)
    found = reached(roots, 0)
    immutable = (int, tuple, types.MethodType, types.NoneType)  # a copy may stand for these
    numbers = {key: n for n, key in enumerate(key for key in found if type(found[key][0]) not in immutable)}
    def link(value):
        if id(value) in numbers:
            return f'#{numbers[id(value)]}'
        return value if value is None or type(value) is int else list(map(link, found[id(value)][1]))
    def described(value, parts):
        links = list(map(link, parts))
        if isinstance(value, np.ndarray):
            links += [value.tolist(), str(value.dtype), value.flags.writeable]
        elif isinstance(value, torch.Tensor):
            links += [value.tolist(), str(value.dtype), value.requires_grad]
        return [type(value).__name__, *links]
    return [described(*found[key]) for key in numbers]
"""

# Each kind has the statements that make `{new}`. They may use an earlier object of any kind.
KINDS = {
    "array": [
        "{new} = np.arange(12.0).reshape(3, 4) + {n}",
        "{new} = np.asfortranarray(np.arange(6, dtype='i4').reshape(2, 3))",
        "{new} = np.arange(40_000.0).reshape(200, 200)[:3, :4]",
        "{new} = {array}.T",
        "{new} = {array}[::2]",
        "{new} = {array}[::-1]",
        "{new} = {array}[:, -1:]",
        "{new} = {array}.view()\n{new}.flags.writeable = False",
        "{new} = {tensor}.numpy()",
    ],
    "tensor": [
        "{new} = torch.arange(6.0).reshape(2, 3) * {n}",
        "{new} = torch.ones(2, 2, dtype=torch.int64)",
        "{new} = {tensor}.t()",
        "{new} = {tensor}[-1:]",
        "{new} = torch.from_numpy({array} if is_usual({array}) else np.ones((1, 1)))",
        "{new} = {weight}.detach()",
        "{new} = {weight}.grad if {weight}.grad is not None else torch.ones(1, 1)",
    ],
    "weight": [
        "{new} = torch.ones(2, 2, requires_grad=True)",
        "{new} = torch.nn.Parameter(torch.ones(2, 2))\n({new} * {n}).sum().backward()",
        "{new} = torch.ones(2, 2, requires_grad=True)\n{new}.register_hook(lambda grad: grad * {n})",
        "{new} = {weight}\n{new}.register_hook(lambda grad: grad + {n})",
        "{new} = max({model}.parameters(), key=torch.numel)",
    ],
    "model": [
        "{new} = torch.nn.Linear(2, 2)",
        "{new} = torch.nn.Linear(2, 2)\n{new}.register_forward_hook(counting({list}))",
        "{new} = torch.nn.Linear(2, 2)\n{new}.weight = max({model}.parameters(), key=torch.numel)",
        "{new} = torch.nn.Linear(2, 2)\nprune.l1_unstructured({new}, 'weight', 2)",
        "{new} = torch.nn.Sequential({model}, torch.nn.Identity())",
    ],
    "list": [
        "{new} = [{any}, {any}]",
        "{new} = [{any}]\n{new}.append({new})",
        "{new} = {list}\n{new}.append({any})",
        "{new} = collections.deque([{any}], maxlen=5)",
    ],
    "other": [
        "{new} = torch.optim.SGD([{weight}], lr=0.5, momentum=0.5)\n{new}.step()",
        "{new} = torch.optim.SGD({model}.parameters(), lr=0.25)",
        "{new} = {{'a': {any}, 2: ({any}, {any})}}",
        "{new} = {model}.state_dict()",
        "{new} = closures({any})",
        "{new} = functools.partial(lambda item, k: item, {any})",
        "{new} = lambda k, item={any}: item",
        "{new} = Pair({any}, {any})",
        "{new} = Pair({any}, {any}).parts",
        "{new} = own.Box({any})",
        "{new} = own.ITEM = {any}",
        "{new} = own.Box.shared = {any}",
        "{new} = own.TABLE['k']\n{new}.append({any})",
        "{new} = own.TABLE['other'] = {any}\nown.RATE = {n}",
    ],
}
CALL = """def call(first, k, *, second):
    roots = Pair([first, second, {globals}], own.state())
    return used(roots, k), roots"""


class Graph:
    """The `files` of a project, the `cell` that builds its objects anew, and some `calls`."""

    def __init__(self, seed):
        rng = random.Random(seed)
        module = f"{rng.choice(['', 'lab.'])}own{seed}"
        self.files = {module.replace(".", "/") + ".py": MODULE}
        lines = [f"import {module} as own", "importlib.reload(own)", "torch.manual_seed(0)"]
        names = {kind: [] for kind in (*KINDS, "any")}
        while len(names["any"]) < N_OBJECTS:
            kind, new = rng.choice([*KINDS, "other"]), f"v{len(names['any'])}"
            statement = rng.choice(KINDS[kind])
            if any(f"{{{each}}}" in statement and not names[each] for each in names):
                continue
            while "{any}" in statement:
                statement = statement.replace("{any}", rng.choice(names["any"]), 1)
            earlier = {each: rng.choice(known) for each, known in names.items() if known}
            lines.append(statement.format(new=new, n=rng.randrange(2, 5), **earlier))
            names[kind].append(new)
            names["any"].append(new)
        lines.append(CALL.format(globals=", ".join(rng.sample(names["any"], N_ROOTS))))
        self.cell = "\n".join(lines)
        self.calls = [
            "call({}, {k}, second={})".format(*rng.choices(names["any"], k=2), k=k)
            for k in range(1, rng.choice([2, 4]))
        ]

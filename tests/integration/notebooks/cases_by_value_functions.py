"""Functions and data of a notebook that a job uses: cells, and the value that the job returns."""

from integration.notebooks.notebook_cases import Cases

cases = Cases()
works = cases.works

works(
    "mutual recursion",
    [True, True, False],
    "def even(n): return True if n == 0 else odd(n - 1)",
    "def odd(n): return False if n == 0 else even(n - 1)",
    "def job(): return [even(10), odd(7), even(3)]",
)
works(
    "self-referential closure",
    5,
    """
    def make():
        def g(n): return 0 if n == 0 else 1 + g(n - 1)
        return g
    job = make()
    args = (5,)
    """,
)
works(
    "closure cells shared and rebound",
    [1, 2, 2],
    """
    def counter():
        n = 0
        def up():
            nonlocal n
            n += 1
            return n
        def get(): return n
        return up, get
    up, get = counter()
    """,
    "def job(): return [up(), up(), get()]",
)
works(
    "empty closure cell",
    "late",
    """
    def make():
        def g(): return h()
        def use(): return g
        def h(): return 'late'
        return g
    job = make()
    """,
)
works(
    "lru_cache",
    [55, 12, True],
    """
    import functools
    @functools.lru_cache
    def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
    @functools.cache
    def twice(n): return 2 * n
    class Has:
        @functools.lru_cache(maxsize=3)
        def m(self): return 12
    """,
    """
    def job():
        value = fib(10)
        kept = fib.cache_info().currsize == 11 and Has.m.cache_parameters()['maxsize'] == 3
        return [value, Has().m(), kept]
    """,
)
works("lru_cache as the job", 55, "job = fib\nargs = (10,)")
works(
    "decorated with wraps, partial, bound method, lambda",
    [4, 7, 9, 16],
    """
    import functools
    def twice(f):
        @functools.wraps(f)
        def inner(*a): return 2 * f(*a)
        return inner
    @twice
    def two(): return 2
    add = functools.partial(lambda a, b: a + b, 3)
    class O:
        def __init__(self): self.k = 9
        def m(self): return self.k
    o = O()
    sq = lambda x: x * x
    """,
    "def job(): return [two(), add(4), o.m(), sq(4)]",
)
works("bound method as the job", 9, "job = o.m")
works("partial as the job", 7, "job = add\nargs = (4,)")
works(
    "no source",
    6,
    "ns = {}\nexec('def made(x): return x + 1', ns)\nmade = ns['made']",
    """
    class Caller:
        def __init__(self, k): self.k = k
        def __call__(self, x): return made(x) * self.k
    job = Caller(3)
    args = (1,)
    """,
)
works(
    "sentinel identity",
    ["missing", 3],
    "_MISSING = object()",
    "def pick(v=_MISSING): return 'missing' if v is _MISSING else v",
    "def job(): return [pick(), pick(3)]",
)
works(
    "global statement",
    [1, 2],
    "total = 0",
    "def inc():\n    global total\n    total += 1\n    return total",
    "def job(): return [inc(), inc()]",
)
works(
    "annotations that are objects",
    "A2",
    "class A2: pass\ndef typed2(a: A2): ...",
    "def job(): return typed2.__annotations__['a'].__name__",
)
works(
    "comprehensions, walrus, match, star args",
    [[0, 2], 3, "two", [1, [2], {"k": 3}]],
    """
    K = 2
    def star(a, *rest, **kw): return [a, list(rest), kw]
    """,
    """
    def job():
        ys = [x * K for x in range(2)]
        z = (w := 3)
        match K:
            case 2: m = 'two'
        return [ys, w, m, star(1, 2, k=3)]
    """,
)
works("generator as the job", ["k0", "k1"], "def job():\n    for i in range(2): yield f'k{i}'")
works(
    "coroutine with a loop of its own",
    [1, 2],
    "import asyncio\nasync def part(n):\n    await asyncio.sleep(0)\n    return n",
    "async def job(): return list(await asyncio.gather(part(1), part(2)))",
)
works(
    "a secret that is not used stays here",
    False,
    "secret_token = 'hunter2-value'",
    "def job(): return any(name.startswith('secret_') for name in globals())",
)
works("the main module", 3, "import __main__ as main0\nn_in_main = 3", "def job(): return main0.n_in_main")
works(
    "run and scope by reference",
    ["a/b", "k"],
    "from lakeshore import run, scope",
    """
    def job():
        with scope('a/b'): p = run.prefix
        run.write('k').write_text('x')
        return [p, 'k']
    """,
)
works(
    "argument that the codec lacks",
    ["lock", 3],
    """
    class Opaque:
        def __init__(self, v): self.v = v
    """,
    "def job(o, n): return [o.v, n]\nargs = (Opaque('lock'), 3)",
)
works(
    "namedtuple factory, namespace, counter, itemgetter, random",
    [[1, 2], 3, 2, 5, True],
    """
    import collections, itertools, operator, random, types
    Pair = collections.namedtuple('Pair', 'x y')
    pair = Pair(1, 2)
    ns = types.SimpleNamespace(v=3)
    counts = collections.Counter('aab')
    get = operator.itemgetter('k')
    rng = random.Random(0)
    """,
    """
    def job():
        same = isinstance(pair, Pair) and rng.random() < 1
        return [list(pair), ns.v, counts['a'], get({'k': 5}), same]
    """,
)
works(
    "context manager, total_ordering, property setter, class_getitem",
    ["in", True, 4, "Boxed[int]"],
    """
    import contextlib, functools
    @contextlib.contextmanager
    def inside():
        yield 'in'
    @functools.total_ordering
    class Ord:
        def __init__(self, n): self.n = n
        def __eq__(self, o): return self.n == o.n
        def __lt__(self, o): return self.n < o.n
    class Set:
        _v = 0
        @property
        def v(self): return self._v
        @v.setter
        def v(self, x): self._v = 2 * x
    class Boxed:
        def __class_getitem__(cls, item): return f'{cls.__name__}[{item.__name__}]'
    """,
    """
    def job():
        s = Set()
        s.v = 2
        with inside() as i: return [i, Ord(2) >= Ord(1), s.v, Boxed[int]]
    """,
)
works(
    "NewType, ParamSpec, Literal, Annotated, union",
    [3, "P", True],
    """
    import typing
    UserId = typing.NewType('UserId', int)
    P = typing.ParamSpec('P')
    Mode = typing.Literal['a', 'b']
    Pos = typing.Annotated[int, 'positive']
    Either = int | None
    """,
    "def job(): return [UserId(3), P.__name__, typing.get_args(Mode) == ('a', 'b') and Either is not None]",
)
works(
    "singledispatch",
    ["int 1", "other"],
    """
    import functools
    @functools.singledispatch
    def show(x): return 'other'
    @show.register
    def _(x: int): return f'int {x}'
    """,
    "def job(): return [show(1), show('s')]",
)
works(
    "udf inside a job",
    4.0,
    "from lakeshore import udf\n@udf\ndef half(x): return x / 2",
    "def job(): return half(8)",
)
works(
    "bound udf inside a job runs there",
    4.0,
    "@udf(queue='nobody-works-here')\ndef far(x): return x / 2",
    "def job(): return far(8)",
)
works(
    "udf bound to a queue object",
    4.0,
    "from lakeshore import SyncQueue\n@udf(queue=SyncQueue('nobody'))\ndef farther(x): return x / 2",
    "def job(): return farther(8)",
)
works(
    "recursive udf as the job",
    24,
    "@udf(queue='nobody')\ndef fact(n): return 1 if n < 2 else n * fact(n - 1)\njob = fact\nargs = (4,)",
)
works(
    "udf method",
    8,
    "class Model:\n    k = 4\n    @udf\n    def predict(self, x): return self.k * x\nm = Model()",
    "job = m.predict\nargs = (2,)",
)
works(
    "an error in a helper",
    None,
    "def compute_ratio(d):\n    return 10 / d",
    "# a comment\ndef job(zero=0):\n    return compute_ratio(zero)",
)
works(
    "async generator, its helpers and an async context manager",
    ["a", "b", "closed"],
    """
    import contextlib
    @contextlib.asynccontextmanager
    async def opened():
        yield 'ab'
    async def each(text):
        for letter in text:
            yield letter
    """,
    """
    async def job():
        async with opened() as text:
            async for letter in each(text):
                yield letter
        yield 'closed'
    """,
)
works(
    "modules under aliases, and submodules by attribute",
    ["b", "a.b", "r", 6, 3.0, "x"],
    """
    import os.path as osp, xml.etree.ElementTree as ET, numpy as np, concurrent.futures
    import email.message, importlib.util
    from urllib import parse as up
    """,
    """
    def job():
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            six = pool.submit(int, '6').result()
        m = email.message.Message()
        m['k'] = 'x'
        found = importlib.util.find_spec('json') is not None
        return [osp.basename('a/b'), up.quote('a.b'), ET.Element('r').tag, six, float(np.sqrt(9)),
                m['k']][:6 * found]
    """,
)
works(
    "data that holds itself, and objects with parents",
    [True, True, ["root", "leaf"], 2],
    """
    ring = [1]
    ring.append(ring)
    class Node:
        def __init__(self, name, parent=None):
            self.name, self.parent, self.children = name, parent, []
            if parent: parent.children.append(self)
    root = Node('root')
    leaf = Node('leaf', root)
    class Keyed:
        def __init__(self, n): self.n = n
        def __hash__(self): return hash(self.n)
        def __eq__(self, o): return self.n == o.n
    keyed = {Keyed(1): 'a', Keyed(2): 'b'}
    """,
    "def job():\n"
    "    return [ring[1] is ring, leaf.parent is root and root.children[0] is leaf,\n"
    "            [root.name, leaf.name], len([k for k in keyed if keyed[Keyed(k.n)]])]",
)
works(
    "decorators: stacked wraps, a class, arguments; partials of classes and methods",
    ["<<hi>>", 2, 9, [1, 2], 7, 12, "static"],
    """
    import functools
    def around(mark):
        def deco(fn):
            @functools.wraps(fn)
            def inner(*a, **k): return mark + fn(*a, **k) + mark[::-1].translate({60: 62})
            return inner
        return deco
    @around('<')
    @around('<')
    def greet(): return 'hi'
    class Counted:
        def __init__(self, fn):
            functools.update_wrapper(self, fn)
            self.fn, self.calls = fn, 0
        def __call__(self, *a):
            self.calls += 1
            return self.fn(*a)
    @Counted
    def nine(): return 9
    class Box3:
        def __init__(self, a, b): self.a, self.b = a, b
        def add(self, n): return self.a + n
        add5 = functools.partialmethod(add, 5)
        @staticmethod
        def plain(): return 'static'
    made = functools.partial(Box3, 2)
    times = functools.partial(lambda a, b, *, c: a * b * c, 2, c=3)
    """,
    """
    def job():
        nine()
        both = made(2)
        return [greet(), nine.calls + 1, nine(), [1, both.b], both.add5(), times(2), Box3.plain()]
    """,
)
works(
    "future annotations, type hints, aliases, overloads and Self",
    ["int", True, "Later", 1],
    """
    from __future__ import annotations
    import typing
    Alias: typing.TypeAlias = 'dict[str, Later]'
    class Later:
        def me(self) -> typing.Self: return self
    @typing.overload
    def one(x: int) -> int: ...
    @typing.overload
    def one(x: str) -> str: ...
    def one(x): return x
    def hinted(a: int, b: Later) -> Later: ...
    """,
    """
    def job():
        hints = typing.get_type_hints(hinted)
        return [hints['a'].__name__, isinstance(Later().me(), Later), hints['return'].__name__, one(1)]
    """,
)
works(
    "functions in tables, shadowed builtins, defaults and loop closures",
    [[3, 2], "mine", [1, 1, 2], [0, 1, 2], "__main__"],
    """
    def plus(x): return x + 1
    table = {'plus': plus, 'many': [lambda x: x, lambda x: x * 2]}
    sum = lambda values: 'mine'
    def keep(x, seen=[]):
        seen.append(x)
        return len(seen)
    def makers(): return [lambda i=i: i for i in range(3)]
    made_by = makers()
    """,
    """
    def job():
        return [[table['plus'](2), table['many'][1](1)], sum([1]), [keep(0), 1, keep(0)],
                [f() for f in made_by], __name__]
    """,
)
works(
    "pandas, numpy, a compiled pattern, a logger and an exception group",
    [6, 3.0, "b", "mine", ["ValueError", "KeyError"]],
    """
    import logging, re
    import numpy as np, pandas as pd
    array = np.arange(4.0)
    frame = pd.DataFrame({'n': [1, 2, 3]})
    pattern = re.compile(r'a(.)')
    mine_logger = logging.getLogger('mine')
    group = ExceptionGroup('both', [ValueError(1), KeyError(2)])
    """,
    """
    def job():
        kinds = [type(e).__name__ for e in group.exceptions]
        return [int(frame.n.sum()), float(array[3]), pattern.match('ab')[1], mine_logger.name, kinds]
    """,
)

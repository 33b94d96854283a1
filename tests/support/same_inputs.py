"""One table of inputs, which a plain kernel, ``run`` and ``submit`` must treat alike.

To cover another kind of input, add a row to `VALUES`, `MODULES` or `DECORATORS`. Rows that need `libraries`
run in tests/libraries, and the others in tests/notebook. Clients only talk to a mock on the loopback
interface.
"""

import contextlib
import json
import textwrap
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from support.stored_texts import assert_not_stored
from support.submitting import Submitter, through_api

KEY = "sk-inherited-0123456789abcdef"
"""The kernel has this key in its environment."""
TYPED_KEY = "sk-typed-fedcba9876543210abcd"
"""This key is only in the kernel's memory, as after `getpass`. The expression `TYPED` computes it."""
TYPED = f"{TYPED_KEY[::-1]!r}[::-1]"


class Value(NamedTuple):
    """The statements that assign `x`, and an expression that uses it.

    If `run` and `submit` refuse the value, both of their errors contain the `refusal`.
    """

    make: str
    use: str
    libraries: tuple[str, ...] = ()
    refusal: str | None = None


class Project(NamedTuple):
    """The files of a project, the cell that sets it up, and a call. See `Value`."""

    files: dict[str, str]
    set_up: str
    call: str
    libraries: tuple[str, ...] = ()
    refusal: str | None = None


TABLE = (
    "import sqlite3\nx = sqlite3.connect('rows.db')\n"
    "x.executescript('create table if not exists t (a unique); insert or ignore into t values (7), (8)')\n"
)
TEXT = "with open('rows.txt', 'w') as f:\n    f.write('a\\nb\\nc\\n')\n"
ASK = "x.chat.completions.create(model='mock', messages=[]).choices[0].message.content"
URL = "os.environ['MOCK_URL']"
ENGINE = "from sqlalchemy import create_engine, text\nx = create_engine('sqlite:///rows.db')\n"
DUCKS = "import duckdb\nduckdb.connect('d.duckdb').close()\n"
VALUES = {
    "sqlite3": Value(
        f"{TABLE}x.row_factory = sqlite3.Row\nx.create_function('twice', 1, lambda a: 2 * a)",
        "dict(x.execute('select twice(max(a)) as b from t').fetchone())",
    ),
    "sqlite3 cursor": Value(f"{TABLE}x = x.cursor()", "x.execute('select a from t').fetchall()"),
    "sqlite3 in a transaction": Value(
        f"{TABLE}x.execute('insert into t values (9)')", "x.in_transaction", refusal="an open transaction"
    ),
    "sqlite3 in memory": Value(
        "import sqlite3\nx = sqlite3.connect(':memory:')", "x.total_changes", refusal="sqlite3.Connection"
    ),
    "text file": Value(f"{TEXT}x = open('rows.txt')\nx.readline()", "x.read()"),
    "closed file": Value(f"{TEXT}x = f", "x.name, x.closed"),
    # A job repeats a module's import. With the time in its header, the file would then have changed.
    "gzip file": Value(
        "import gzip\nwith gzip.GzipFile('a.gz', 'wb', mtime=0) as f:\n    f.write(b'abc')\n"
        "x = gzip.open('a.gz')",
        "x.read()",
    ),
    "file for writing": Value("x = open('log.txt', 'w')", "x.write('a')", refusal="TextIOWrapper"),
    "objects with locks": Value(
        "import queue, threading\nx = queue.Queue(), threading.Event(), [threading.RLock()]\nx[0].put(3)",
        "x[0].get(), x[1].is_set(), x[2][0].acquire()",
    ),
    "thread-local data": Value("import threading\nx = threading.local()\nx.rate = 3", "x.rate"),
    "weak reference": Value("import weakref\nrows = {1}\nx = rows, weakref.ref(rows)", "x[1]() is x[0]"),
    "TLS context": Value("import ssl\nx = ssl.create_default_context()", "x.check_hostname"),
    "function of random": Value("import random\nfrom random import gauss as x", "random.seed(1), x(0, 1)"),
    "seed of random": Value("import random\nfrom random import seed as x", "x(1), random.random()"),
    "own random generator": Value("import random\nx = random.Random(2).random", "random.seed(1), x()"),
    "function of numpy.random": Value(
        "import numpy\nfrom numpy.random import normal as x", "numpy.random.seed(1), x()", ("numpy",)
    ),
    "distribution of SciPy": Value(
        "import numpy\nfrom scipy.stats import norm\nx = norm, norm(1, 2)",
        "numpy.random.seed(1), [each.rvs().item() for each in x]",
        ("scipy",),
    ),
    "context of mpmath": Value(
        "import mpmath\nfrom mpmath import mp, pi, sqrt\nmp.dps = 30\nx = mp, sqrt, pi",
        "x[0] is mpmath.mp, str(x[1](x[2])), mpmath.workdps(40)(lambda: str(x[1](3)))()",
        ("mpmath",),
    ),
    "generator": Value("x = (n for n in range(3))", "next(x)", refusal="generator"),
    "HTTPX": Value(
        f"import httpx\nx = httpx.Client(base_url={URL}, headers={{'Authorization': 'Bearer ' + {TYPED}}})\n"
        "x.get('/')",
        "x.get('/rows').json()",
    ),
    "HTTPX with a login": Value(
        f"import httpx\nx = httpx.Client(auth=('ana', {TYPED}))", f"x.get({URL}).json()"
    ),
    "HTTPX beside large data": Value(
        f"import httpx\nx = [httpx.Client(params={{'api_key': {TYPED}}}), *map(str, range(300_000))]",
        "len(x[0].params['api_key']), x[-1]",
    ),
    "OpenAI": Value(f"from openai import OpenAI\nx = OpenAI(base_url={URL})", ASK, ("openai",)),
    "OpenAI with a typed key": Value(
        f"from openai import OpenAI\nx = OpenAI(base_url={URL}, api_key={TYPED})", ASK, ("openai",)
    ),
    "Requests": Value(
        f"import requests\nx = requests.Session()\nx.headers['Authorization'] = 'Bearer ' + {TYPED}",
        f"x.get({URL}).json()",
        ("requests",),
    ),
    "boto3": Value(
        "import boto3\nx = boto3.client('s3', region_name='us-east-1', aws_access_key_id='ana', "
        f"aws_secret_access_key={TYPED}, endpoint_url={URL})",
        "x.meta.region_name, len(x._request_signer._credentials.secret_key)",
        ("boto3",),
    ),
    "SQLAlchemy": Value(
        TABLE + ENGINE, "x.connect().exec_driver_sql('select max(a) from t').scalar()", ("sqlalchemy",)
    ),
    "SQLAlchemy connection": Value(
        f"{TABLE}{ENGINE}x = x.connect()",
        "x.exec_driver_sql('select max(a) from t').scalar()",
        ("sqlalchemy",),
    ),
    "DuckDB": Value(
        f"{DUCKS}x = duckdb.connect('d.duckdb', read_only=True)\nx.sql('set integer_division = true')",
        "x.execute('select 7 / 2').fetchall()",
        ("duckdb",),
    ),
    "DuckDB that can write": Value(
        f"{DUCKS}x = duckdb.connect('d.duckdb')",
        "x.sql('select 1').fetchall()",
        ("duckdb",),
        "read_only=True",
    ),
    "HDF5": Value(
        "import h5py, os\nif not os.path.exists('a.h5'):\n"
        "    with h5py.File('a.h5', 'w') as f:\n        f['a'] = [1, 2]\nx = h5py.File('a.h5')",
        "x['a'][:].tolist()",
        ("h5py",),
    ),
    "data beside a lock": Value(
        "import numpy, pandas, threading, torch\ntorch.manual_seed(0)\nmodel = torch.nn.Linear(600, 600)\n"
        "x = (numpy.ones(300_000), pandas.DataFrame({'a': ['b'] * 999}), model, "
        "torch.optim.SGD(model.parameters(), lr=1), threading.Lock())",
        "x[0].__iadd__(1).sum().item(), x[1].a.sum(), x[2](torch.ones(600)).sum().backward(), x[3].step(), "
        "x[2].bias[0].item(), x[2].weight[0, 0].item()",
        ("torch", "pandas"),
    ),
    "model with an attribute that stays behind": Value(
        "import torch\nx = torch.nn.ReLU()\nx.batches = (n for n in range(3))",
        "x(torch.ones(1)).item()",
        ("torch",),
    ),
}

HOLDER = "class Holder:\n    def __init__(self, x):\n        self.parts = {'x': x}\n"
PLACES = ("global", "argument", "attribute", "module")


def placed(value, place):
    """Return the project in which a call reaches a value in one of the `PLACES`."""
    make = f"import os\n{value.make}\n"
    use = f"def use({'x' if place == 'argument' else ''}):\n    return {value.use}\n"
    method = f"def use(self):\n    x = self.parts['x']\n    return {value.use}\n"
    files, set_up, call = {
        "global": ({}, make + use, "use()"),
        "argument": ({}, make + use, "use(x)"),
        "attribute": ({}, f"{make}{HOLDER}{textwrap.indent(method, '    ')}held = Holder(x)", "held.use()"),
        "module": ({"work.py": make + use}, "import work", "work.use()"),
    }[place]
    return Project(files, set_up, call, value.libraries, value.refusal)


# A compiled class may have no `__module__`, like the result of `jax.pmap` in 0.4. This one has no copy.
WITHOUT_MODULE = """
import threading
kind = eval("type('Mapped', (), {'__call__': lambda self, n: 2 * n})", {})
double = kind()
double.lock = threading.Lock().acquire
class Sampler:
    generate = double
def fit(): return Sampler().generate(2)
"""
MODULES = {
    "class without a module": Project({"work.py": WITHOUT_MODULE}, "import work", "work.fit()"),
    "class without a module in a package": Project(
        {"lab/mapped.py": WITHOUT_MODULE},
        "from lab import mapped\nfrom lab.mapped import Sampler, double\n"
        "def fit(): return mapped.fit(), Sampler().generate(3)",
        "fit()",
    ),
    "TorchScript in a module": Project(
        {"work.py": "import torch\n@torch.jit.script\ndef double(x):\n    return 2 * x"},
        "import torch\nfrom work import double\ndef fit(): return double(torch.ones(1)).item()",
        "fit()",
        ("torch",),
    ),
    "log file of a module": Project(
        {
            "work.py": "from loguru import logger\nlogger.remove()\nlogger.add('a.log', format='{message}')\n"
            "def fit():\n    logger.info('step')\n    return open('a.log').read()"
        },
        "import work",
        "work.fit()",
        ("loguru",),
    ),
    "resolver of a module": Project(
        {
            "work.py": "from omegaconf import OmegaConf\n"
            "OmegaConf.register_new_resolver('twice', lambda x: 2 * x, replace=True)\n"
            "def fit(): return OmegaConf.create({'size': '${twice:4}'}).size"
        },
        "import work",
        "work.fit()",
        ("omegaconf",),
    ),
    "lock of a module": Project(
        {"work.py": "import threading\nlock = threading.Lock()\ndef fit():\n    with lock: return 3"},
        "import work",
        "work.fit()",
    ),
    "lock in a variable": Project(
        {}, "import threading\nlock = threading.Lock()\ndef fit(): return lock.locked()", "fit()", (), "lock"
    ),
    "wrapper that assigns a global of its package": Project(
        {
            "lab/steps.py": "import functools\nn = 0\ndef step():\n    global n\n    n += 1\n"
            "def counted(f):\n    @functools.wraps(f)\n    def wrapper():\n        global n\n"
            "        n = 0\n        f()\n        return n\n    return wrapper"
        },
        "from lab import steps\n@steps.counted\ndef fit(): steps.step()",
        "fit()",
    ),
    "client of an editable package": Project(
        {
            "lab/api.py": "import httpx\nclient = httpx.Client(headers={'team': 'vision'})\n"
            "def ask(): return client.headers['team']"
        },
        "from lab import api",
        "api.ask()",
    ),
}


class Decorated(NamedTuple):
    """The statements before a function `f(x)`, which end with its decorators, and the function's result."""

    head: str
    result: str = "2 * x"
    libraries: tuple[str, ...] = ()


PATCH = "import html.entities, os, sys\nfrom unittest import mock\n"
WRAPT = "import wrapt\n@wrapt.decorator\ndef more(f, instance, args, kwargs): return f(*args) + 1\n"
DECORATORS = {
    "patched environment": Decorated(f"{PATCH}@mock.patch.dict(os.environ, MODE='a')", "os.getenv('MODE')"),
    "patched modules": Decorated(f"{PATCH}@mock.patch.dict(sys.modules, fake=3)", "sys.modules.get('fake')"),
    "patched table of a library": Decorated(
        f"{PATCH}@mock.patch.dict(html.entities.html5, fake='a')", "html.unescape('&fake')"
    ),
    "patched table that is imported by name": Decorated(
        f"{PATCH}from html.entities import html5\n@mock.patch.dict(html5, fake='a')", "html5.get('fake')"
    ),
    "environment that is imported by name": Decorated(
        f"{PATCH}from os import environ\n@mock.patch.dict(environ, MODE='a')",
        "os.getenv('MODE'), environ is os.environ, len(environ['OPENAI_API_KEY'])",
    ),
    "context manager": Decorated(
        "import contextlib\nlog = []\n@contextlib.contextmanager\ndef stage(name, end='out'):\n"
        "    log.append(name)\n    yield\n    log.append(end)\n@stage('in')",
        "list(log)",
    ),
    "context manager of a library": Decorated(
        "import matplotlib\n@matplotlib.rc_context({'font.size': 33})",
        "matplotlib.rcParams['font.size']",
        ("matplotlib",),
    ),
    "settings that are imported by name": Decorated(
        f"{PATCH}import matplotlib\nfrom matplotlib import rcParams\nrcParams['lines.linewidth'] = 7\n"
        "@mock.patch.dict(rcParams, {'font.size': 3})",
        "matplotlib.rcParams['font.size'], rcParams['lines.linewidth']",
        ("matplotlib",),
    ),
    "cachetools": Decorated(
        "import cachetools.func\n@cachetools.func.lru_cache", "tuple(f.cache_info())", ("cachetools",)
    ),
    "wrapt": Decorated(f"{WRAPT}@more", "x and f(x - 1)", ("wrapt",)),
    "wrapt on a method": Decorated(
        f"{WRAPT}class Model:\n    @more\n    def size(self): return 3\nsize = Model().size",
        "size(), Model().size()",
        ("wrapt",),
    ),
    "validate_call": Decorated("import pydantic\n@pydantic.validate_call", libraries=("pydantic",)),
}


def decorated(row, place):
    """Return the project in which the notebook or a module has a function, and has already called it."""
    code = f"{row.head}\ndef f(x: int): return {row.result}\ndef use(): return f(2), f(3)\nf(1)"
    if place == "module":
        return Project({"work.py": code}, "import work", "work.use()", row.libraries)
    return Project({}, code, "use()", row.libraries)


def projects(*, of_libraries):
    """Return the whole table, by name."""
    found = dict(MODULES)
    for name, value in VALUES.items():
        # The import of a module can create any value again, so a module's value is never refused.
        places = PLACES[:-1] if value.refusal else PLACES
        found |= {f"{name} as {place}": placed(value, place) for place in places}
    for name, row in DECORATORS.items():
        found |= {f"{name} as {place}": decorated(row, place) for place in ("global", "module")}
    return {name: each for name, each in found.items() if bool(each.libraries) == of_libraries}


def ordinary(table):
    """Return the names that the ordinary run keeps: each project, and each value in one of its places."""
    by_row = defaultdict(list)
    for name in table:
        by_row[name if name in MODULES else name.rpartition(" as ")[0]].append(name)
    return [names[index % len(names)] for index, names in enumerate(by_row.values())]


class _Mock(BaseHTTPRequestHandler):
    """Answers with the end of the credential that it has received."""

    def do_GET(self):
        self._answer([self.path, self.headers.get("Authorization", "")[-8:]])

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self._answer({"choices": [{"message": {"content": self.headers["Authorization"][-8:]}}]})

    def _answer(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def notebook_with_workers(root, **env):
    """Give a `Submitter` with a thread for the queue ``q``, and a process for the queue ``p``."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Mock) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        env |= {"MOCK_URL": f"http://127.0.0.1:{server.server_port}", "OPENAI_API_KEY": KEY, "no_proxy": "*"}
        try:
            with contextlib.closing(Submitter(root, "thread", one_folder=True, **env)) as notebook:
                notebook.ok("%lakeshore worker start p --process")
                yield notebook
        finally:
            server.shutdown()


HEADERS = {
    "run": "%%lakeshore run --fresh",
    "thread": "%%lakeshore submit q --retries 0 -q -w 60 -r value",
    "process": "%%lakeshore submit p --retries 0 -q -w 60 -r value",
    "resume": "%%lakeshore submit p --retries 0 -q -w 60 -r value --resume",
}


def assert_same_everywhere(notebook, project, ways=("run", "thread", "api")):
    """Make a project's call plainly and in each of the `ways`, each time in a new directory."""
    notebook.enter(project.files, project.set_up)
    expected = notebook.ok(f"repr({project.call})")
    found = {}
    for way in ways:
        notebook.enter(project.files, project.set_up)
        if way == "api":  # on the kernel's thread
            cell = f"value = q.result({through_api(project.call, 'q')}, timeout=60)"
        else:
            cell = f"{HEADERS[way]}\n{'value' if way == 'run' else 'job'} = {project.call}"
        seen = notebook.kernel.run(cell)
        if seen.status == "ok":
            found[way] = notebook.ok("repr(value)")
        else:
            # `run` starts a cell whose functions may not need the value, and then explains the `NameError`.
            is_unsent = seen.error == "CaptureError" or "was not sent to the worker" in seen.text
            is_refused = is_unsent and project.refusal and project.refusal in seen.text
            found[way] = "refused" if is_refused else f"{seen.error}: {seen.text[-600:]}"
    assert found == dict.fromkeys(ways, "refused" if project.refusal else expected), found


def assert_no_key_is_stored(notebook):
    assert_not_stored(notebook.root / "home", KEY, TYPED_KEY, control="%%lakeshore")

"""Values that cannot be sent with a job: the cells, and what the error must mention."""

from integration.notebooks.notebook_cases import Cases

cases = Cases()
refused = cases.refused

refused(
    "shell",
    ["shell_handle", "InteractiveShell", r"line 2: `return shell_handle\.execution_count`"],
    "shell_handle = get_ipython()",
    "def job():\n    return shell_handle.execution_count",
)
refused("get_ipython itself", ["get_ipython"], "def job(): return get_ipython().execution_count")
refused(
    "held lock in an object",
    [r"my_cache\.guard", "RLock", "line 2"],
    """
    import threading
    class Cache:
        def __init__(self): self.guard = threading.RLock()
    my_cache = Cache()
    my_cache.guard.acquire()
    """,
    "def job():\n    return my_cache is not None",
)
refused(
    "held lock in a container in a closure",
    [r"deep\['a'\]\[0\]", "lock", "closure variable"],
    """
    def make():
        deep = {'a': [threading.Lock()]}
        deep['a'][0].acquire()
        def job(): return deep
        return job
    job = make()
    """,
)
refused(
    "open device",
    ["handle", "open file", "path"],
    "import os\nhandle = open(os.devnull)",
    "def job(): return handle.read()",
)
refused(
    "file open for writing",
    ["log_file", "open file"],
    "import tempfile\nlog_file = tempfile.TemporaryFile()",
    "def job(): log_file.write(b'x')",
)
refused(
    "socket",
    ["sock", "connection"],
    "import socket\nsock = socket.socket()",
    "def job(): return sock.fileno()",
)
refused(
    "generator",
    ["half_run", "generator"],
    "half_run = (i for i in range(3))",
    "def job(): return list(half_run)",
)
refused(
    "thread",
    ["worker_thread", "Thread"],
    "worker_thread = threading.Thread(target=print)",
    "def job(): return worker_thread.name",
)
refused(
    "queue",
    ["the_queue", r"SyncQueue\('name'\)"],
    "from lakeshore import SyncQueue\nthe_queue = SyncQueue('x')",
    "def job(): return the_queue.count()",
)
refused(
    "plane",
    ["the_plane"],
    "from lakeshore import Dispatch\nthe_plane = Dispatch(':memory:')",
    "def job(): return the_plane.count('x')",
)
refused(
    "through a helper",
    ["conn", r"in helper\(\)"],
    "import sqlite3\nconn = sqlite3.connect(':memory:')\ndef helper(): return conn",
    "def job(): return helper()",
)
refused("in an argument", [r"args\[0\]", "socket"], "def job(x): return x\nargs = ({'s': sock},)")
refused("default", ["'given'", "default"], "def job(given=sock): return given")
refused(
    "widget",
    ["slider", "widget"],
    "import ipywidgets\nslider = ipywidgets.IntSlider()",
    "def job(): return slider.value",
)
refused(
    "class that does not load",
    ["Odd", "broken"],
    """
    class Odd:
        def __init__(self, x): self.x = x
        def __reduce__(self): return (Odd, ())
    broken = Odd(1)
    """,
    "def job(): return broken.x",
)
refused(
    "class attribute",
    ["Holder", "socket"],
    "class Holder:\n    connection = sock",
    "def job(): return Holder.connection",
)
refused(
    "executor",
    ["pool"],
    "from concurrent.futures import ThreadPoolExecutor\npool = ThreadPoolExecutor(1)",
    "def job(): return pool.submit(int).result()",
)
refused(
    "weak reference and context variable",
    ["var"],
    "import contextvars\nvar = contextvars.ContextVar('v')",
    "def job(): return var.get()",
)
refused(
    "getattr that recurses when it is loaded",
    ["proxy"],
    """
    class Proxy:
        def __init__(self, target): self._target = target
        def __getattr__(self, name): return getattr(self._target, name)
    proxy = Proxy([1])
    """,
    "def job(): return len(proxy._target)",
)
cases.works(
    "exception of a class that takes other arguments",
    "1 2",
    """
    class Picky(Exception):
        def __init__(self, a, b): super().__init__(f'{a} {b}')
    caught = Picky(1, 2)
    """,
    "def job(): return str(caught)",
)
refused(
    "lock",
    ["guard", "line 1", "threads"],
    "import threading\nguard = threading.Lock()",
    "def job(): return guard.locked()",
)
_GUARDED = """
import dataclasses, threading
@dataclasses.dataclass
class Guarded:
    lock: object = dataclasses.field(default_factory=threading.Lock)
g0 = Guarded()
g0.lock.acquire()
"""

for _name, _made, _shown in (
    ("coroutine", "async def _c(): ...\nhalf_coro = _c()\n", "half_coro"),
    ("async generator", "async def _a(): yield 1\nhalf_agen = _a()\n", "half_agen"),
    ("async queue", "import asyncio\nitems0 = asyncio.Queue()\n", "items0"),
    ("process", "import subprocess\nproc = subprocess.Popen(['true'])\n", "proc"),
    ("cursor", "import sqlite3\ncursor = sqlite3.connect(':memory:').cursor()\n", "cursor"),
    ("temporary file", "import tempfile\nntf = tempfile.NamedTemporaryFile()\n", "ntf"),
    ("run context", "from lakeshore.context import current\nctx0 = current()\n", "ctx0"),
    ("csv reader over a file", "import csv\nrows0 = csv.reader(open('/etc/hostname'))\n", "rows0"),
    ("map over a generator", "lazy0 = map(str, (i for i in range(3)))\n", "lazy0"),
    ("traceback", "try: 1 / 0\nexcept ZeroDivisionError as e: trace0 = e.__traceback__\n", "trace0"),
    ("zip file", "import zipfile\nzip0 = zipfile.ZipFile(tempfile.TemporaryFile(), 'w')\n", "zip0"),
    ("held lock in a dataclass", _GUARDED, "g0"),
    ("worker thread", "from lakeshore import *\nwt0 = WorkerThread(SyncQueue('x'))\n", "wt0"),
):  # fmt: skip
    refused(
        _name,
        [f"'{_shown}'", rf"cell \d+, line 2: `return {_shown}`"],
        _made,
        f"def job():\n    return {_shown}",
    )

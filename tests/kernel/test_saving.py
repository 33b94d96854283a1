"""What a kernel has after its process has died between two cells."""

import time

import pytest
from support.stored_texts import CONTROL, SET_CONTROL, assert_not_stored
from support.waiting import wait_until

from lakeshore.kernel.saving.head import heads, latest

HELPER = "calls = []\nSCALE = 1\ndef version():\n    return 'old'\n"
EVERYTHING = (
    "from __future__ import annotations\n%matplotlib inline\n%precision 3\n%alias greet echo hello",
    """
import collections, dataclasses, decimal, inspect, json, logging, os, random, sys, warnings, xml.dom.minidom
import numpy as np, pandas as pd, matplotlib.pyplot as plt, helper
from getpass import getpass
from os.path import exists
from IPython.core.magic import register_line_magic
from tqdm.auto import tqdm
@dataclasses.dataclass
class Config:
    rate: float = 0.1
def scaled(x):
    return x * config.rate
@register_line_magic
def shout(line):
    return line.upper()
config, _private, __version__, shell = Config(), [1], '2', get_ipython()
w = np.arange(6.0); view = w[2:]
records = [{'id': n, 'tags': [str(n)]} for n in range(5000)]; tags = records[77]['tags']
squares = (n * n for n in range(9)); next(squares)
for n in (bar := tqdm(range(3))): pass
with open('lines.txt', 'w') as closed: closed.write('a\\nb\\n')
import concurrent.futures, multiprocessing, threading
with concurrent.futures.ThreadPoolExecutor() as executor, multiprocessing.Pool(1) as pool: pass
lock = threading.Lock(); os.environ['PYTORCH_CUDA_ALLOC_CONF'] = 'max_split_size_mb:128'
lines = open('lines.txt'); lines.readline()
fig, ax = plt.subplots(); ax.plot([1, 2])
helper.calls.append(1); helper.SCALE = 5
random.seed(1); np.random.seed(2)
np.set_printoptions(precision=2); decimal.getcontext().prec = 4; pd.set_option('display.max_rows', 7)
tqdm.pandas()
original = json.dumps
json.dumps = lambda *args, **options: original(*args, **options)
os.mkdir('inner'); os.chdir('inner'); sys.path.append('/nowhere'); os.environ['MODE'] = 'fast'
w
""",
)
EXPECTED = """
assert _ is w is Out[2] and 'class Config' in In[2] and In[-1] == In[get_ipython().execution_count - 1]
assert type(config) is Config and scaled(10) == 1 and 'config.rate' in inspect.getsource(scaled)
assert (_private, __version__, shell) == ([1], '2', get_ipython()) and xml.dom.minidom
assert np.shares_memory(w, view) and tags is records[77]['tags'] and len(records) == 5000
assert next(squares) == 1 and lines.readline() == 'b\\n' and closed.closed and exists('../lines.txt')
assert ax.figure is fig and not plt.get_fignums() and getpass == shell.kernel.getpass
assert (helper.calls, helper.SCALE, helper.version()) == ([1], 5, 'old')
assert random.random() == random.Random(1).random() and np.random.rand() == np.random.RandomState(2).rand()
assert np.get_printoptions()['precision'] == 2 and decimal.getcontext().prec == 4
assert pd.get_option('display.max_rows') == 7 and pd.Series.progress_apply
assert json.dumps.__name__ == '<lambda>' and json.dumps([1]) == '[1]'
assert sys.path[-1] == '/nowhere' and os.environ['MODE'] == 'fast'
def typed(x: Undefined): pass
%greet
%shout ok
"""
AWKWARD = """
import os, random, sqlite3, threading, time, ipywidgets
class Unloadable:
    def __reduce__(self): return int, ('x',), vars(self)
class Noisy:
    def __reduce__(self):
        print('pickling', random.random())
        return Noisy, ()
random.seed(0)
options = {'rate': 1}
a_broken = Unloadable(); a_broken.options = options
db, noisy, ticks = sqlite3.Connection(':memory:'), Noisy(), []
headers = {'Authorization': f'Bearer {password}'}
os.environ['HF_TOKEN'] = token = 'hf_' + 'abc123' * 4
ipywidgets.interact(lambda x=1: x);
"""


def saves_in(home):
    return next(home.rglob("*.save")).parent


@pytest.mark.quick
def test_the_whole_state_returns_and_nothing_is_named(notebook, folder, home):
    (folder / "helper.py").write_text(HELPER)
    nb = notebook()
    names = nb.run("%who", store_history=False).stdout
    assert "empty" in names
    nb.ok(*EVERYTHING)
    names = nb.run("%who", store_history=False).stdout
    pid = nb.run("print(os.getpid())", store_history=False).stdout
    nb.wait_until_saved()
    assert latest(saves_in(home)).missing == {}
    (folder / "helper.py").write_text(HELPER.replace("old", "newer"))
    nb.run(f"os.kill({pid}, 0) or os._exit(1)", store_history=False, stop_on_error=False)
    assert nb.run("%who", store_history=False).stdout == names
    assert nb.ok(EXPECTED) == "'OK'"
    assert "<Figure" in nb.run("plt.plot([1]);").text

    nb.ok("%cd ..\n%load_ext autoreload\n%autoreload 2")
    nb.kill()
    (folder / "helper.py").write_text(HELPER.replace("old", "the newest"))
    assert nb.ok("helper.version()") == "'the newest'"


def test_losses_are_named_and_secrets_stay_off_the_disk(notebook, home):
    nb = notebook()
    cell = nb.send("import getpass\npassword = getpass.getpass()")
    nb.answer("correct horse")
    nb.wait(cell)
    nb.ok(SET_CONTROL, AWKWARD)
    nb.wait_until_saved()
    assert nb.ok("random.random() == random.Random(0).random()") == "True"
    nb.ok(
        "def tick():\n    while True: ticks.append(time.sleep(0.0001))\n"
        "threading.Thread(target=tick, name='t').start()"
    )
    nb.kill()
    seen = nb.run("options, type(noisy).__name__")
    assert seen.value == "({'rate': 1}, 'Noisy')"
    named = {line.strip().partition(": ")[0] for line in seen.text.splitlines() if line.startswith("  ")}
    variables = {"a_broken", "db", "password", "headers", "token", "a part of ticks"}
    assert named == variables | {"os.environ['HF_TOKEN']", "the widgets", "the thread `t`"}
    assert not any("pickling" in each.stdout for each in nb.results.values())
    assert_not_stored(home, "correct horse", "abc123abc123", control=CONTROL)


@pytest.mark.long
def test_a_save_gives_way_keeps_nothing_alive_and_notices_threads(notebook, folder, home):
    nb = notebook()
    nb.ok(
        "import gc, os, threading, time, weakref\ngc.disable()\nclass Big: pass\n"
        "big = Big(); alive = weakref.ref(big)\n"
        "class Stuck:\n"
        "    def __reduce__(self): os.makedirs('stuck', exist_ok=True); time.sleep(3600)\nstuck = Stuck()"
    )
    wait_until((folder / "stuck").exists)
    assert nb.ok("del stuck, big\nalive() is None") == "True"
    nb.ok(
        "def work():\n    global result\n    while not os.path.exists('go'): time.sleep(0.05)\n"
        "    result = 42\n"
        "threading.Thread(target=work).start()\nbig = Big(); alive = weakref.ref(big)"
    )
    nb.wait_until_saved()
    assert nb.ok("del big\nalive() is None") == "True"
    process = nb.process()
    nb.wait_until_saved()
    (folder / "go").touch()
    wait_until(lambda: time.sleep(0.1) or not latest(saves_in(home)).missing)
    process.kill()
    wait_until(lambda: not process.is_running())
    assert nb.ok("result") == "42"


def test_a_damaged_save_and_a_value_that_crashes(notebook, home):
    nb = notebook()
    nb.ok("import os\nstep = 1")
    process = nb.process()
    nb.wait_until_saved()
    nb.ok("step = 2")
    nb.wait_until_saved()
    saves = saves_in(home)
    (saves / "content" / next(heads(saves)).index_name).write_bytes(b"")
    process.kill()
    wait_until(lambda: not process.is_running())
    assert "step = 2" in nb.run("step").text
    assert nb.ok("step") == "1"

    bomb = "class Bomb:\n    def __reduce__(self): os._exit(1)\nbomb = Bomb()"
    for _ in range(2):
        process = nb.process()
        nb.ok(bomb)
        wait_until(lambda process=process: not process.is_running())
        assert nb.run("step").error
    nb.ok(bomb)
    nb.wait_until_saved()
    assert list(latest(saves).missing) == ["bomb"]

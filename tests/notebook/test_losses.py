"""A job gets the state that a plain call would see, or it is refused. Ordinary code is never refused."""

import contextlib

import pytest
from support.stored_texts import assert_not_stored
from support.submitting import Submitter

CACHES = """
import functools, os, random, sqlite3
@functools.cache
def split():
    return random.sample(range(500), 5)
def closed(n):
    @functools.lru_cache(3, typed=True)
    def draw(a, *, b=0):
        return os.urandom(n).hex()
    return draw
draw = closed(2)
class Data:
    @functools.lru_cache
    def rows(self, n):
        return [random.random()] * n
    @staticmethod
    @functools.cache
    def model():
        return {'weight': 0}
@functools.cache
def connect():
    return sqlite3.connect('')
@functools.cache
def api_key():
    return os.urandom(16).hex()
"""
READ = """
def read():
    {m}connect().execute('select 1'), {m}api_key
    draws = {m}draw(1), {m}draw(1.0), {m}draw(1, b=2)
    return str([{m}split(), split(), draws, data.rows(2), {m}Data.model(), model is {m}Data.model()])
"""
ORDINARY = """
import functools, logging, sqlite3, threading, tqdm
log = logging.getLogger(__name__)
bar = tqdm.tqdm(total=100)
file_db = sqlite3.connect('rows.db')
file_db.execute('create table if not exists t(x)')
LOG = open('log.txt', 'a')
local = threading.local()
_db, _by_name, _pool = None, {}, []
class Store:
    shared = None
    def __init__(self):
        self.limit, self._db = 1, None
    def __getstate__(self):
        return vars(self)
store = Store()
CFG = {'lr': 1, 'old': 0, 'inner': {'db': sqlite3.connect(''), 'n': 1}}
@functools.singledispatch
def kind(x): return 'any'
def use():
    global _db
    _db = _db or sqlite3.connect('')
    store._db = store._db or sqlite3.connect('')
    Store.shared = Store.shared or sqlite3.connect('')
    local.db = getattr(local, 'db', None) or sqlite3.connect('')
    _pool[:] = _pool or [sqlite3.connect('')]
    _by_name.setdefault('a', sqlite3.connect('')).execute('select 1')
    with file_db:
        file_db.execute('insert into t values (1)')
    bar.update(), log.info('used'), LOG.write('used')
    return [store.limit, CFG['lr'], 'old' in CFG, CFG['inner']['n'], len(CFG['inner']), kind(1)]
"""
LOST = """
import sqlite3
rows = None
batches = (n for n in range(9))
db = sqlite3.connect(':memory:')
db.execute('create table t(x)')
def first(): return next(rows)
def batch(): return next(batches)
class Table:
    def __len__(self): return len(db.execute('select * from t').fetchall())
SOURCES = {'rate': 1}
def sources(): return len(SOURCES)
def other(): return 1
"""


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    root = tmp_path_factory.mktemp("losses")
    with contextlib.closing(Submitter(root, "automatic", one_folder=True)) as submitter:
        yield submitter


@pytest.fixture(params=["run", "submit"])
def way(request):
    return request.param


def cell(way, code):
    return f"%%lakeshore run\nout = {code}" if way == "run" else f"%%lakeshore submit -w -r out\n{code}"


def result(nb, way, code):
    seen = nb.kernel.run(cell(way, code))
    assert seen.error is None and "job lacks" not in seen.text and "could not" not in seen.text, seen.text
    return nb.kernel.literal("out")


def refusal(nb, way, code):
    seen = nb.kernel.run(cell(way, code))
    assert seen.error is not None and "· job" not in seen.text, seen.text
    return seen.text


@pytest.mark.parametrize("m", ["", "caches."])
def test_a_job_has_the_results_that_caches_keep(nb, way, m):
    nb.enter({"caches.py": CACHES}, "import caches\nfrom caches import split" if m else CACHES)
    nb.ok(f"data, model = {m}Data(), {m}Data.model()\nmodel['weight'] = 3", READ.format(m=m))
    key, plain = nb.kernel.literal(f"{m}api_key(), read()")
    assert result(nb, way, "read()") == plain
    nb.ok(f"{m}split.cache_clear(); split(); model['weight'] = 4")
    assert result(nb, way, "read()") == nb.kernel.literal("read()") != plain
    assert_not_stored(nb.kernel.home, key, control="weight")


def test_a_librarys_global_that_was_imported_by_name_is_no_copy(nb, way):
    nb.enter({}, "import dask\nfrom dask.config import config\nall_of = [config]\ndask.config.set(mine=1)")
    nb.ok("def choose():\n    all_of[0]['theirs'] = config['mine'] + 1\n    return dask.config.get('theirs')")
    assert result(nb, way, "choose()") == 2
    assert nb.kernel.literal("config.pop('theirs', 0), config is dask.config.config") == (
        2 * (way == "run"),
        True,
    )


def test_what_a_module_creates_for_itself_is_no_loss(nb, way):
    nb.enter({"ordinary.py": ORDINARY}, "import ordinary as m\nm.use()")
    assert result(nb, way, "m.use()") == [1, 1, True, 1, 2, "any"]
    nb.ok(
        "m.store.limit = m.CFG['lr'] = m.CFG['inner']['n'] = 5; del m.CFG['old']; m.kind.register(int, str)"
    )
    assert result(nb, way, "m.use()") == [5, 5, False, 5, 2, "1"]
    nb.ok("m.CFG.update(lr=1, old=0); m.CFG['inner']['n'] = 1; m.bar.close()")
    assert result(nb, way, "m.use()") == [5, 1, True, 1, 2, "1"]


def test_a_change_that_cannot_be_sent_is_refused_if_the_job_uses_it(nb, way):
    nb.enter({"lost.py": LOST}, "import lost\nfrom lost import batch as renamed")
    nb.ok(
        "lost.rows = (n for n in [1]); renamed(); lost.db.execute('insert into t values (1)')",
        "t = lost.Table()",
        "import socket\nlost.SOURCES['live'] = socket.socket()",
    )
    assert "`lost.rows`" in refusal(nb, way, "lost.first()")
    assert "`lost.batches`" in refusal(nb, way, "renamed()")
    assert "`lost.db`" in refusal(nb, way, "len(t)")
    assert "`lost.SOURCES`" in refusal(nb, way, "lost.sources()")
    assert result(nb, way, "lost.other()") == 1


def test_a_setting_that_getstate_omits_is_refused(nb, way):
    source = """class Model:
    threshold, memo, _n_calls = 0.5, None, 0
    def __getstate__(self): return {'weight': self.weight}
    def predict(self): return self.weight > self.threshold"""
    nb.enter({}, source, "model = Model(); model.weight, model.memo, model._n_calls = 0.7, {}, 3")
    assert result(nb, way, "model.predict()") is True
    nb.ok("model.threshold = 0.9")
    assert "omits `threshold`" in refusal(nb, way, "model.predict()")


def test_a_model_is_refused_for_the_parts_that_the_job_would_call(nb, way):
    pytest.importorskip("torch")
    source = """import torch
class Net(torch.nn.Identity):
    def __init__(self):
        super().__init__()
        self.batches = (n for n in range(9))
    def step(self): return next(self.batches)"""
    nb.enter({}, source, "net = Net()\ndef predict(): return net(1)")
    assert result(nb, way, "predict()") == 1
    assert "`Net.batches`" in refusal(nb, way, "net.step()")
    nb.ok("hook = net.register_forward_hook(lambda *_, left=net.batches: None)")
    assert "the hook" in refusal(nb, way, "predict()")


def test_a_call_that_leaves_rows_uncommitted_fails(nb):
    source = (
        "import sqlite3\ndb = sqlite3.connect('a.db')\ndef add(db=db): db.execute('insert into t values (1)')"
    )
    nb.enter({"rows.py": source}, "import rows, sqlite3\nmine = sqlite3.connect('a.db')")
    nb.ok("mine.execute('create table t(x)')", "def whole():\n    with mine: rows.add(mine)\n    return 1")
    for code in ("rows.add()", "rows.add(mine)"):
        seen = nb.kernel.run(cell("submit", code))
        assert seen.error is not None and "has not committed" in seen.text, seen.text
    assert result(nb, "submit", "whole()") == 1
    assert nb.ok("mine.execute('select count(*) from t').fetchone()") == "(1,)"


def test_a_modules_key_is_stored_only_if_some_code_names_it(nb, way):
    source = "import os\nHUB_TOKEN, DB_PASSWORD = os.urandom(12).hex(), os.urandom(12).hex()\n"
    nb.enter({"keys.py": source + "def password(): return DB_PASSWORD"}, "import keys")
    unused, used = nb.kernel.literal("[each for each in vars(keys).values() if type(each) is str][-2:]")
    assert result(nb, way, "keys.password()") == used
    assert_not_stored(nb.kernel.home, unused, control="DB_PASSWORD")

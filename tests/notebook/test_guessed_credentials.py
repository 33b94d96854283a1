"""What `submit` and `run` send on a guess has no credentials, and what a job needs still arrives."""

import contextlib

import pytest
from support.credential_cases import CREDENTIALS, HARMLESS, IMPORTS, SECRET, SECRETS
from support.long_form import LONG
from support.projects import project
from support.stored_texts import assert_not_stored, found_in

pytestmark = pytest.mark.slow

LOAD = """
import os, pathlib, pickle
pathlib.Path('c.pkl').write_bytes(pickle.dumps(1))
def use_it(path):
    return pickle.load(open(path, 'rb'))
def save(*classes):
    for cls in classes:
        pathlib.Path(f'{cls.__name__}.pkl').write_bytes(pickle.dumps(cls()))
"""
WITHIN = {
    "Attribute": f"class Attribute:\n    url = 'postgresql://ana:{SECRET}@db/lab'",
    "Computed": "class Computed:\n    settings = CONFIG",
    "Field": "@dataclasses.dataclass(slots=True)\nclass Field:\n    password: str = DB_PASS",
    "Default": "class Default:\n    def read(self, password=DB_PASS): pass",
    "Keyword": "class Keyword:\n    def read(self, *, headers=HEADERS): pass",
    "Closure": "def closing(pwd):\n    return lambda self: pwd\nclass Closure:\n    read = closing(DB_PASS)",
    "Literal": "class Literal:\n    def read(self): return dict(user='ana', password='swordfish')",
    "Fallback": "class Fallback:\n    def read(self): return os.getenv('DB_PASS', 'swordfish')",
    "Comment": f"class Comment:\n    # password={SECRET}\n    def read(self): pass",
    "Derived": "class Derived(Attribute):\n    pass",
}
"""Classes that contain a credential themselves."""
INDIRECT = """
def connect(): return dict(password='swordfish')
class Client:
    def __init__(self): self.api_key = API_KEY
client = Client()
class Indirect:
    def read(self): return connect(), client
"""
HARMLESS_CODE = """
import enum
class Column(enum.Enum):
    PASSWORD = 'password'
@dataclasses.dataclass
class Login:
    '''Options.

    password: the user's password
    '''
    password: str = None
    pad_token: str = '<pad>'
    def read(self, token=None):
        # token=self.token
        url = f'postgresql://ana:{self.password}@db/lab?token={token}'
        return dict(key='label', revision='3f9a8c7d6e5f4a3b2c1d3f9a8c7d6e5f4a3b2c1e', password=token)['key']
"""


def reader_of(case):
    methods = f"    def read(self): return {case.name}\n    def size(self): return 3"
    return f"{case.name} = {case.source}\nclass Of{case.name}:\n{methods}\nsave(Of{case.name})"


@contextlib.contextmanager
def notebook_in(root):
    with project(root) as start:
        kernel = start()
        kernel.ok(IMPORTS + LOAD, "\n".join(map(reader_of, CREDENTIALS + HARMLESS)))
        kernel.ok("\n".join(WITHIN.values()), INDIRECT, HARMLESS_CODE, f"save(Login, {', '.join(WITHIN)})")
        yield kernel


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    """No test may use a credential in this notebook, since they all search its store."""
    with notebook_in(tmp_path_factory.mktemp("guesses")) as kernel:
        kernel.ok("%lakeshore worker start threads")
        if LONG:
            kernel.ok("%lakeshore worker start processes --process")
        yield kernel


def cell(sender, expression):
    """Return the cells that assign the value of an expression to `out`, in a job."""
    if sender == "run":
        return [f"%%lakeshore run\nout = {expression}"]
    return [f"def job():\n    return {expression}", f"%%lakeshore {sender} -w -r out --retries 0\njob()"]


def outcome(kernel, sender, expression):
    *definitions, last = cell(sender, expression)
    kernel.ok("out = None", *definitions)
    return kernel.run(last)


SENDERS = ["submit", "submit threads", "run", *(["submit processes"] if LONG else [])]


@pytest.mark.parametrize("magic", ["submit gpu", "run"])
def test_a_password_that_only_an_unused_class_reads_is_not_stored(notebook, magic):
    notebook.ok(f"%%lakeshore {magic}\njob = use_it('c.pkl')")
    assert_not_stored(notebook.home, *SECRETS, control="use_it")
    assert found_in(notebook.home, "OfDATABASE_URL", "<pad>") == ["OfDATABASE_URL", "<pad>"]


@pytest.mark.parametrize("sender", SENDERS)
def test_a_class_that_reads_a_pad_token_or_another_look_alike_can_be_unpickled(notebook, sender):
    names = [case.name for case in HARMLESS]
    values = f"{{name: use_it(f'Of{{name}}.pkl').read() for name in {[name.lower() for name in names]}}}"
    values = values.replace("Of{name}", "Of{name.upper()}")  # a string must not name the variable itself
    notebook.ok(*cell(sender, f"use_it('OfPAD_TOKEN.pkl').read(), use_it('Login.pkl').read(), {values}"))
    assert notebook.ok("out[:2]") == "('<pad>', 'label')"
    assert notebook.ok(f"list(out[2].values()) == [{', '.join(names)}]") == "True"


@pytest.mark.parametrize("sender", SENDERS)
def test_a_job_that_misses_a_credential_names_it(notebook, sender):
    notebook.ok(*cell(sender, "use_it('OfHEADERS.pkl').size()"))
    assert notebook.ok("out") == "3"  # the other methods of its class work
    missing = {"OfHEADERS": "HEADERS", "Default": "Default"}
    if sender == "submit threads":  # it finds the notebook's own class
        del missing["Default"]
    for file, name in missing.items():
        failed = outcome(notebook, sender, f"use_it('{file}.pkl').read()")
        assert failed.status == "error"
        assert f"`{name}` was not sent to the worker: it may contain a credential" in failed.text
        assert "To store it with the job, mention it in" in failed.text
    assert_not_stored(notebook.home, *SECRETS, control="use_it")


@pytest.mark.parametrize("sender", ["submit", "run"])
def test_a_job_that_catches_the_error_says_what_it_has_lacked(notebook, sender):
    notebook.ok("def attempt(source):\n    try: return source.read()\n    except Exception: return 0")
    text = outcome(notebook, sender, "attempt(use_it('OfDSN.pkl'))").text
    assert notebook.ok("out") == "0"
    assert ("`DSN`" if sender == "run" else "which it lacks") in text


def test_a_cell_that_takes_the_namespace_gets_no_credential_that_it_does_not_name(notebook):
    notebook.ok("config = CONFIG")
    assert notebook.ok("%%lakeshore run\nglobals()['pad_token'.upper()]") == "'<pad>'"
    assert "the job does not get `" in notebook.run("%%lakeshore run\nn = len(globals().items())").text
    notebook.ok("%%lakeshore run\nquery = 'select * from config'")
    assert_not_stored(notebook.home, *SECRETS, control="use_it")


def test_a_module_that_is_sent_on_a_guess_keeps_its_credentials_here(notebook):
    source = f"RATE = 1\nAPI_KEY = '{SECRET.upper()}'.lower()\nPASSWORD = None"
    for name in ("used_lab", "other_lab"):
        (notebook.folder / f"{name}.py").write_text(source)
        notebook.ok(f"import {name}", f"{name}.RATE = 2; {name}.PASSWORD = DB_PASS")
    notebook.ok("class Rated:\n    def read(self): return used_lab.RATE\nsave(Rated)")
    for sender in ("submit", "run"):
        text = outcome(notebook, sender, "use_it('Rated.pkl').read()").text
        assert notebook.ok("out") == "2", text
        assert "used_lab.PASSWORD" in text
    text = notebook.run("%%lakeshore run\n__import__('sys').modules['bal_rehto'[::-1]].RATE").text
    assert "Add `import other_lab` to the cell" in text
    assert_not_stored(notebook.home, *SECRETS, control="used_lab")


def test_a_credential_that_a_job_needs_arrives(tmp_path):
    names = ", ".join(case.name for case in CREDENTIALS if case.name not in ("CONNECT", "RECORD", "ROW"))
    with notebook_in(tmp_path) as kernel:
        kernel.ok("def build(target): return getattr(__import__('__main__'), target.partition('.')[2])()")
        for sender in ("submit", "run"):
            kernel.ok(*cell(sender, "globals()['DB_PASS'], globals()['DATABASE_URL']"))
            assert kernel.ok("out == (DB_PASS, DATABASE_URL)") == "True"
            kernel.ok(*cell(sender, f"[{names}], use_it('OfDSN.pkl').read() == DSN, Literal().read()"))
            assert kernel.ok(f"out == ([{names}], True, Literal().read())") == "True"
            kernel.ok(*cell(sender, "build('__main__.OfHEADERS').read()"))
            assert kernel.ok("out == HEADERS") == "True"
        # The worker's process first gets the module on a guess, and then for a cell that names it.
        (kernel.folder / "lab.py").write_text("PASSWORD = None")
        kernel.ok("import lab", "lab.PASSWORD = DB_PASS", *cell("run", "1"), *cell("run", "lab.PASSWORD"))
        assert kernel.ok("out == lab.PASSWORD == DB_PASS") == "True"

"""A function behind a library's wrapper resumes exactly, or is not saved, or starts again with a reason."""

import gc
import sys
import traceback
from types import FunctionType, ModuleType

import pytest
from support.flow_attempts import Attempt, StartsAgain, define, fresh

LIBRARY = """
import contextlib, contextvars, functools, io, os, random, sys, threading, time, uuid
state = {"mode": "train", "collector": None}
usage = contextvars.ContextVar("usage")

def around(before, after=lambda result, token, args: result):
    '''Make a decorator. `before` may change the list of arguments.'''
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*args):
            args = list(args)
            token = before(args)
            return after(function(*args), token, args)
        return wrapper
    return decorate

def switch(mode):
    old, state["mode"] = state["mode"], mode
    return old

def with_token(result, token, args):
    return result, token

def enter(folder):
    old = os.getcwd()
    os.chdir(folder)
    return old

def collect(args):
    state["collector"] = []
    return state["collector"]

def log(value):
    if state["collector"] is not None:
        state["collector"].append(value)
    if usage.get(None) is not None:
        usage.set(usage.get() + 1)

evaluating = around(lambda args: switch("eval"), lambda result, old, args: (result, switch(old)))
timed = around(lambda args: time.perf_counter())
drawing = around(lambda args: random.random(), with_token)
inside = around(lambda args: enter("inner"), lambda result, old, args: (result, os.chdir(old)))
marking = around(lambda args: args[0].append("start"))
injecting = around(lambda args: args.__setitem__(0, [[]]), lambda result, token, args: args[0])
measuring = around(lambda args: len(args[0]), with_token)
copying = around(lambda args: {"history": list(args[0])}, with_token)
naming = around(lambda args: uuid.uuid4().hex)
writing = around(lambda args: open("runs", "a").close())
calling = around(lambda args: os.system("true"))
locking = around(lambda args: args[0].append(0) or args.__setitem__(0, [threading.Lock()]))
metering = around(lambda args: bool(usage.set(0)), lambda result, token, args: usage.get())
collecting = around(collect, with_token)

def counting(function):
    def wrapper(*args):
        wrapper.calls += 1
        number = wrapper.calls
        return function(*args), number, wrapper.calls
    wrapper.calls = 0
    return wrapper

def twice(function):
    return lambda *args: [function(*args), function(*args)]

def capturing(function):
    def wrapper(*args):
        with contextlib.redirect_stdout(io.StringIO()):
            return function(*args)
    return wrapper

def compiling(function):
    return lambda *args: (function.__code__.co_code, function(*args))

def saving(function):
    from lakeshore.tracking.accesses import unobserved
    def wrapper(*args):
        with unobserved():
            code = function.__code__
        return function(*args), code
    return wrapper

def threaded(function):
    def wrapper(*args):
        thread = threading.Thread(target=function, args=args)
        thread.start()
        thread.join()
    return wrapper

def once(function):
    return lambda *args: None if os.path.exists("done") else function(*args)
"""
TRAIN = """
import library, os, random
random.seed(3)
seen = []
{decorator}
def train(history):
    for step in range(4):
        library.log(step)
        history.append(step)
        seen.append((library.state["mode"], os.path.basename(os.getcwd()), random.random()))
    return len(history)
"""
CELL = "given = []\nresult = train(given)"
OUTCOME = "result, given, seen, library.state['mode'], os.getcwd(), random.random()"


@pytest.fixture
def new_process(tmp_path, monkeypatch):
    """Returns a function that resets what the library has changed, as the start of a process would."""
    (tmp_path / "inner").mkdir()

    def reset():
        library = ModuleType("library")
        monkeypatch.setitem(sys.modules, "library", library)
        monkeypatch.chdir(tmp_path)
        define(LIBRARY, vars(library))

    reset()
    return reset


def resumed(source, new_process, cell=CELL):
    """Return the attempt that has continued from the third step."""
    first = Attempt(fresh(source), last=3).run(cell)
    assert first.saved
    new_process()
    attempt = Attempt(fresh())
    attempt.restore(*first.saved)
    return attempt.run(cell)


@pytest.mark.parametrize(
    "name", ["evaluating", "timed", "drawing", "marking", "injecting", "counting", "twice"]
)
def test_a_harmless_wrapper_gives_the_result_of_a_plain_run(new_process, name):
    source = TRAIN.format(decorator=f"@library.{name}")
    expected = eval(OUTCOME, fresh(source, CELL))
    new_process()
    attempt = resumed(source, new_process)
    assert eval(OUTCOME, attempt.names) == expected
    assert len(attempt.lines) < 4


def test_a_wrapper_returns_to_the_directory_that_it_has_left(new_process, tmp_path):
    source = TRAIN.format(decorator="@library.inside")
    expected = eval(OUTCOME, fresh(source, CELL))

    def in_saved_directory():
        new_process()
        sys.modules["os"].chdir(tmp_path / "inner")

    assert eval(OUTCOME, resumed(source, in_saved_directory).names) == expected


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("writing", "it writes a file first"),
        ("calling", "it uses the network, a program or a prompt first"),
        ("capturing", "it captures the output"),
        ("locking", "it makes a _thread.lock for the function"),
    ],
)
def test_a_wrapper_that_cannot_run_twice_is_named_and_gets_no_save_points(new_process, name, reason):
    attempt = Attempt(fresh(TRAIN.format(decorator=f"@library.{name}"))).run(CELL)
    assert attempt.names["result"] >= 4
    assert attempt.lines == []
    (obstacle,) = attempt.obstacles
    assert obstacle.startswith("`train` cannot be saved")
    assert reason in obstacle


@pytest.mark.parametrize("name", ["collecting", "metering"])
def test_a_wrapper_that_collects_something_prevents_the_snapshot(new_process, name):
    with pytest.raises(Exception, match="it collects something while the function runs"):
        Attempt(fresh(TRAIN.format(decorator=f"@library.{name}")), last=3).run(CELL)


@pytest.mark.parametrize("name", ["measuring", "copying", "naming"])
def test_a_wrapper_that_computes_other_values_starts_again(new_process, name):
    with pytest.raises(
        StartsAgain, match="the code that starts `train` ran again, and computed other values"
    ):
        resumed(TRAIN.format(decorator=f"@library.{name}"), new_process)


def test_a_callback_that_changes_a_variable_starts_again(new_process):
    decorator = "def announce(args):\n    for _ in 'a': seen.append('start')\n"
    decorator += "@library.around(lambda args: announce(args))"
    with pytest.raises(StartsAgain, match="changed a variable"):
        resumed(TRAIN.format(decorator=decorator), new_process)


def test_a_wrapper_that_skips_the_function_the_second_time_starts_again(new_process, tmp_path):
    def after_another_run():
        new_process()
        (tmp_path / "done").touch()

    with pytest.raises(StartsAgain, match="did not start it"):
        resumed(TRAIN.format(decorator="@library.once"), after_another_run)


@pytest.mark.parametrize("name", ["compiling", "threaded"])
def test_a_wrapper_that_does_more_than_call_gets_the_original_function(new_process, name):
    source = TRAIN.format(decorator=f"@library.{name}")
    expected = eval(OUTCOME, fresh(source, CELL))
    attempt = Attempt(fresh(source)).run(CELL)
    assert eval(OUTCOME, attempt.names) == expected
    assert attempt.lines == []


def test_an_error_has_the_frames_of_a_plain_run_and_leaves_the_function_unchanged(new_process):
    names = fresh(TRAIN.format(decorator="@library.timed"))
    function = names["train"].__wrapped__
    code = function.__code__

    def frames(run):
        with pytest.raises(AttributeError) as raised:
            run()
        found = traceback.extract_tb(raised.tb)
        return [(each.name, each.lineno) for each in found if each.filename.startswith("<generated")]

    assert frames(lambda: Attempt(names).run("train(None)")) == frames(lambda: define("train(None)", names))
    assert function.__code__ is code


@pytest.mark.parametrize("statement", ["size = train(Items())", "size = Items().copy_of(train([]))"])
def test_an_argument_is_freed_with_its_statement(new_process, statement):
    items = "import weakref\nclass Items(list):\n    def __init__(self): alive.append(weakref.ref(self))\n"
    items += "    def copy_of(self, size): return abs(size)\nalive = []"
    names = fresh(TRAIN.format(decorator="@library.timed"), items)
    gc.disable()
    try:
        Attempt(names).run(f"{statement}\nleft = alive[0]()")
    finally:
        gc.enable()
    assert names["left"] is None


def test_a_function_that_is_pickled_on_the_way_to_it_works_in_another_process(new_process, monkeypatch):
    names = fresh("import library\n@library.saving\ndef train(n):\n    for _ in 'a': abs(n)\n    return n")
    code = Attempt(names).run("_, code = train(1)").names["code"]
    monkeypatch.delattr("builtins.__lakeshore_prologues__")
    assert FunctionType(code, names)(2) == 2


def test_the_command_of_a_group_resumes_with_its_context():
    source = """
import click
@click.group()
@click.pass_context
def cli(context):
    context.obj = {"steps": []}
@cli.command()
@click.option("--n", default=2)
@click.pass_obj
def train(shared, n):
    for step in range(n):
        shared["steps"].append((step, click.get_current_context().info_name))
@cli.result_callback()
@click.pass_obj
def report(shared, result):
    return shared["steps"]
"""
    cell = "pass\nresult = cli(['train', '--n', '4'], 'cli', standalone_mode=False)"
    attempt = resumed(source, lambda: None, cell)
    assert attempt.names["result"] == [(step, "train") for step in range(4)]
    assert len(attempt.lines) < 4


def test_a_snapshot_within_a_statement_of_an_earlier_release_keeps_its_slots(monkeypatch):
    """Such a snapshot knows no inner calls, which would give the slots other numbers."""
    source = "def one(): return [1]\ndef scale(n):\n    for _ in 'abc': n = abs(n + 1)\n    return n"
    cell = "total = 5\ntotal += len(one()) + sum([scale(n) for n in (1, 2, 3)])"
    monkeypatch.setattr("lakeshore.cells.resume.loops.base.LEAST_SECONDS", 0)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("lakeshore.cells.resume.rewrite.calls_within", lambda *_, **__: [])
        frames, *rest = Attempt(fresh(source), last=2).run(cell).saved
    assert "target" not in frames[0]
    attempt = Attempt(fresh())
    attempt.restore(frames, *rest)
    assert attempt.run(cell).names["total"] == 21

"""`%%lakeshore run`: a cell does what it does without the magic."""

# ruff: noqa: E501 - the cases are cells as people write them

import re
import textwrap
import warnings

import pytest
from support.cells import COUNT, HOLD, RUN
from support.projects import project
from support.stored_texts import assert_not_stored

from lakeshore import Dispatch, SyncQueue


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with project(tmp_path_factory.mktemp("run")) as start:
        yield start()


@pytest.fixture
def k(shared, tmp_path):
    """The one kernel of this module, without variables and in a new folder."""
    shared.ok("%reset -f", f"__import__('os').chdir({str(tmp_path)!r})")
    shared.folder = tmp_path
    return shared


def cancel_running(k):
    with Dispatch(k.home / "dispatch.sqlite") as plane:
        [row] = plane.invocations(state="running")
        plane.cancel(row["id"])


def shown(seen):
    """The outputs in order, with consecutive text of a stream joined."""
    outputs = []
    for kind, content in seen.outputs:
        if kind != "stream":
            outputs.append((kind, sorted(content.get("data", ())), content.get("data", {}).get("text/plain")))
        elif outputs and outputs[-1][0] == content["name"]:
            outputs[-1] = content["name"], outputs[-1][1] + content["text"]
        else:
            outputs.append((content["name"], content["text"]))
    return outputs


@pytest.mark.quick
def test_the_cell_runs_in_another_process_and_its_variables_come_back(k):
    k.ok("import os; epochs = 3", RUN + "pid = os.getpid()\nlosses = [1 / (e + 1) for e in range(epochs)]")
    assert k.ok("pid != os.getpid(), len(losses)") == "(True, 3)"


@pytest.mark.quick
def test_an_object_changed_in_place_is_changed_for_everyone_who_holds_it(k):
    k.ok("class Model:\n    weight = 0\nmodel = Model(); models = [model]", RUN + "model.weight += 5")
    assert k.ok("models[0].weight, models[0] is model, type(model) is Model") == "(5, True, True)"


def test_imports_functions_and_classes_come_back(k):
    cell = "import math as m, xml.dom.minidom\nscale = 2\ndef area(r): return scale * m.floor(r)\nclass Box: pass"
    k.ok(RUN + cell + "\nbox = Box()", "scale = 10")
    assert k.ok("area(2.5), isinstance(box, Box), bool(xml.dom.minidom)") == "(20, True, True)"
    assert "scale * m.floor" in k.ok("import inspect; inspect.getsource(area)")


def test_names_of_a_star_import_come_back(k):
    pytest.importorskip("numpy")
    k.ok(RUN + "from numpy import *")
    assert k.ok(RUN + "shape(zeros(2))") == "(2,)"


def test_globals_of_functions_and_deleted_names(k):
    k.ok("n, gone, unused = 1, 2, (x for x in '')\ndef up():\n    global n, new\n    n += 1; new = n")
    k.ok(RUN + "up()\ndel gone, unused")
    assert k.ok("n, new, {'gone', 'unused'} & set(globals())") == "(2, 2, set())"


@pytest.mark.parametrize(
    "cell",
    [
        "print('epoch', 1)\n6 * 7",
        "6 * 7;  # hidden",
        "{n: list(range(30)) for n in range(3)}",
        "from IPython.display import HTML\nfor n in range(40):\n    print(n); display(HTML(f'<b>{n}</b>'))",
        "import asyncio\nawait asyncio.sleep(0, 'awaited')",
        "import matplotlib.pyplot as plt\nplt.plot([1]); plt.show(); print('between')\nplt.hist([1]); 'last'",
        "%matplotlib inline\nimport pandas as pd\npd.DataFrame([range(30)])",
        "a, b = 1, 2\nprint(eval('a + outer'), globals()['outer'], __name__)",
        "import pandas as pd\npd.DataFrame({'a': [1, 9]}).query('a > @outer')",
        "class Twice:\n    def __repr__(self): return str(outer)\nimport pickle\npickle.loads(pickle.dumps(Twice()))",
    ],
)
def test_outputs_are_those_of_the_plain_cell(k, cell):
    for library in re.findall(r"import (matplotlib|pandas)", cell):
        pytest.importorskip(library)
    k.ok("outer = 5")
    with_magic, plain = k.run(RUN + cell), k.run(cell)
    assert (with_magic.error, shown(with_magic)) == (None, shown(plain))


def test_the_last_value_is_in_the_history(k):
    k.ok(RUN + "[6, 7]")
    assert k.ok("_[1], list(Out.values())") == "(7, [[6, 7]])"


def test_a_display_is_updated_and_output_is_cleared(k):
    cell = "from IPython.display import clear_output\nprint('old'); clear_output()\n"
    seen = k.run(RUN + cell + "handle = display('one', display_id=True); handle.update('two')")
    assert seen.outputs[-1][1]["data"]["text/plain"] == "'two'"
    assert "clear_output" in [kind for kind, _ in seen.outputs]
    assert "lakeshore: succeeded" in seen.text.rpartition("'two'")[2]


def test_an_error_is_raised_here_and_keeps_what_was_assigned_before_it(k):
    k.ok("class Mine(ValueError): pass\ndef fail():\n    raise Mine('no')")
    seen = k.run(RUN + "\n" + COUNT + "model = 'trained'\nfail()")
    text = re.sub(r"\x1b\[[\d;]*m", "", seen.text)
    assert seen.error == "Mine"
    assert re.search(r"-> 5 fail\(\)", text)
    assert re.search(r"-> 3 +raise Mine", text)
    assert k.ok("import sys; model, type(sys.last_value) is Mine") == "('trained', True)"
    assert (k.folder / "runs").read_text() == "x"


def test_a_syntax_error_has_the_line_of_the_cell(k):
    seen = k.run(RUN + "a = 1\nb = = 2")
    assert (seen.error, "line 3" in seen.text) == ("SyntaxError", True)


def test_a_crash_of_the_process_is_reported(k):
    seen = k.run(RUN + "import os\nos._exit(3)")
    assert (seen.error, "code 3" in seen.text) == ("InvocationFailed", True)


def test_a_variable_that_cannot_come_back_is_named_and_the_others_come(k):
    k.ok("guard = 'stale'")
    seen = k.run(RUN + "import threading, tqdm\nguard = threading.Lock()\nbar = tqdm.trange(1)\nscore = 0.9")
    assert (seen.error, "`guard`" in seen.text, "`bar`" in seen.text) == (None, True, False)
    assert k.ok("score, 'guard' in globals()") == "(0.9, False)"


def test_a_variable_that_cannot_be_sent_is_refused_before_the_job(k):
    k.ok("import sqlite3; db = {'main': sqlite3.connect(':memory:')}")
    seen = k.run(RUN + COUNT + "db")
    assert (seen.error, "db['main']" in seen.text) == ("CaptureError", True)
    assert not (k.folder / "runs").exists()


def test_the_holders_of_an_object_that_was_replaced_are_named(k):
    k.ok("import array; a = array.array('i'); keeper = [a]")
    assert "`keeper`" in k.run(RUN + "a.append(1)").text
    assert k.ok("list(a)") == "[1]"


def test_a_part_of_an_object_that_pickles_as_a_whole_is_named(k):
    k.ok(
        "class Net:\n    def __init__(s, w): s.layer = [w]\n    def __reduce__(s): return Net, (s.layer[0],)"
    )
    k.ok("net = held = Net(1); layer = net.layer")
    assert "`layer` still holds" in k.run(RUN + "net.layer[0] = 2").text
    assert k.ok("held.layer") == "[2]"


def test_logging_writes_where_the_notebook_has_said_and_only_once(k):
    k.ok("import logging; log = logging.getLogger('mine'); log.setLevel('INFO')")
    k.ok("log.addHandler(logging.FileHandler('log', 'w')); log.addHandler(logging.StreamHandler())")
    for _ in range(2):
        assert k.run(RUN + "log.info('epoch %d', 1)").text.count("epoch 1") == 1
    k.ok("log.info('done')")
    assert (k.folder / "log").read_text() == "epoch 1\n" * 2 + "done\n"


@pytest.mark.long
def test_pandas_that_the_cell_imports_has_the_defaults_of_a_notebook(tmp_path):
    pytest.importorskip("pandas")
    with project(tmp_path) as start:
        assert start().ok(RUN + "import pandas\npandas.options.display.max_columns") == "20"


@pytest.mark.long
def test_in_a_notebook_that_is_a_job_the_cell_runs_in_that_job(k):
    k.ok("import os; os.environ['LAKESHORE_NOTEBOOK'] = 'train.ipynb'")
    value, failed = k.ok(RUN + "pid = os.getpid()\n6 * 7"), k.run(RUN + "{}[1]")
    assert k.ok("del os.environ['LAKESHORE_NOTEBOOK']; pid == os.getpid()") == "True"
    assert (value, failed.error) == ("42", "KeyError")


@pytest.mark.long
def test_a_retry_that_resumes_gives_the_variables_of_its_last_attempt(k):
    cell = "from lakeshore import run\nn = run.resume(0) + 1\nrun.checkpoint(n)\nassert n > 1"
    assert k.ok("%%lakeshore run q --retries 1\n" + cell, "n") == "2"


def test_a_temporary_folder_of_the_cell_lives_on_in_the_notebook(k):
    k.ok(RUN + "import os, tempfile\nfolder = tempfile.TemporaryDirectory()", RUN + "import gc; gc.collect()")
    assert (
        k.ok("os.path.isdir(folder.name), folder.cleanup(), os.path.isdir(folder.name)")
        == "(True, None, False)"
    )


def test_a_script_that_runs_among_the_variables_has_them(k):
    (k.folder / "script.py").write_text("double = 2 * given")
    assert k.ok("given = 4", RUN + "%run -i script.py", "double") == "8"


def test_seeds_folder_and_environment_are_the_notebooks(k):
    (k.folder / "data.csv").write_text("7")
    k.ok("import os, random; os.environ['BACKEND'] = 'torch'")
    k.ok("random.seed(1); want = [random.random() for _ in 'ab']; random.seed(1)")
    k.ok(RUN + "first, data, backend = random.random(), open('data.csv').read(), os.environ['BACKEND']")
    assert k.ok("[first, random.random()] == want, data, backend") == "(True, '7', 'torch')"
    k.ok(RUN + "os.mkdir('sub'); os.chdir('sub')\n%env BACKEND=jax")
    assert k.ok("os.path.basename(os.getcwd()), os.environ.pop('BACKEND')") == "('sub', 'jax')"


def test_display_settings_go_there_and_back(k):
    pytest.importorskip("pandas")
    pytest.importorskip("matplotlib")
    k.ok("import numpy as np, pandas as pd, matplotlib as mpl\nnp.set_printoptions(precision=2)")
    k.ok("digits = 1; pd.options.display.float_format = lambda x: f'{x:.{digits}f}'; mpl.rc('font', size=7)")
    cell = "mpl.rc('lines', linewidth=9)\nstr(np.ones(1) / 3), pd.Series([1 / 3]).to_string(), mpl.rcParams['font.size']"
    assert k.ok(RUN + cell) == "('[0.33]', '0   0.3', 7.0)"
    assert k.ok("mpl.rcParams['lines.linewidth']") == "9.0"
    k.ok("pd.reset_option('display.float_format'); np.set_printoptions(precision=8); mpl.rcdefaults()")


def test_a_credential_reaches_the_job_and_is_not_stored(k):
    k.ok("import os; os.environ['HF_TOKEN'] = 'hush' * 2; os.environ['DB'] = 'pg://me:' + 'hush' * 2 + '@db'")
    assert k.ok(RUN + "len(os.environ['HF_TOKEN']), len(os.environ['DB'])") == "(8, 19)"
    k.ok("del os.environ['HF_TOKEN'], os.environ['DB']")
    assert_not_stored(k.home, "hushhush", control="HF_TOKEN")


def test_the_keys_in_variables_reach_the_job_and_are_not_stored(k):
    k.ok(
        "import os; os.environ['LAB_KEY'] = word = 'hush1' * 4; api_key = 'hush1' * 5\n"
        "headers = {'Authorization': 'Bearer ' + 'hush1' * 6, 'X-Lab': word}",
        RUN + "headers['Accept'] = '*'; copy = dict(headers); both = [word, api_key]; n = len(str(copy))",
        "assert (copy, both, n) == (headers, [word, api_key], len(str(headers)))",
        RUN + "word = headers['Authorization'][7:]",
        RUN + "assert headers['Authorization'].endswith(word)",
        "del os.environ['LAB_KEY'], word, api_key, headers, copy, both",
    )
    assert_not_stored(k.home, "hush1hush1", control="X-Lab")


@pytest.mark.long
def test_a_requeued_job_gets_the_keys_in_its_variables(k):
    k.ok("import lakeshore, os; headers = {'Authorization': 'Bearer ' + 'hush2' * 6}")
    assert k.run(RUN + "os.rmdir('ready'); assert 'hush2' in str(headers)").error
    k.ok(
        "os.mkdir('ready'); del headers\n%lakeshore worker stop",
        "%lakeshore requeue _lakeshore",
        "%lakeshore load _lakeshore",
    )
    assert not (k.folder / "ready").exists()


def test_a_module_beside_the_notebook_has_the_notebooks_values(k):
    (k.folder / "lib").mkdir()
    (k.folder / "lib" / "mine.py").write_text(
        "RATE = 1\ncalls = []\nclass Net: pass\ndef step(): calls.append(RATE)"
    )
    k.ok("import sys; sys.path.append('lib'); import mine; from mine import Net, step; mine.RATE = 2")
    k.ok(RUN + "step(); net = Net()")
    assert k.ok("mine.calls, type(net) is mine.Net") == "([2], True)"


def test_arguments_are_parsed_as_in_the_notebook(k):
    k.ok("import argparse; parser = argparse.ArgumentParser(); parser.add_argument('--lr', default=3)")
    assert k.ok(RUN + "parser.add_argument('-f'); parser.parse_args().lr") == "3"


def test_shell_lines_and_timers_work(k):
    k.ok("word, n = 'hello', 10", RUN + "lines = !echo {word}\n%time total = sum(range(n))")
    assert k.ok("list(lines), total") == "(['hello'], 45)"
    seen = k.run(RUN + "%%time\n!echo $word\nhalf = n / 2")
    assert ("hello" in seen.text, "Wall time" in seen.text, k.ok("half")) == (True, True, "5.0")


@pytest.mark.parametrize(
    "line", ["%pip install six", "!pip install six", "%lakeshore ls", "%matplotlib widget"]
)
def test_what_cannot_work_in_a_job_is_refused(k, line):
    seen = k.run(RUN + COUNT + line)
    assert (seen.error, "line 3" in seen.text) == ("UsageError", True)
    assert not (k.folder / "runs").exists()


def test_a_cell_that_is_run_twice_in_one_kernel_runs_twice(k):
    k.ok(RUN + COUNT, RUN + COUNT)
    assert (k.folder / "runs").read_text() == "xx"


def test_an_interrupt_detaches_and_the_cell_attaches_again(k):
    cell = RUN + "print('early')\n" + HOLD + "done = True"
    seen = k.run(cell, then=k.interrupt)
    assert (seen.error, "%lakeshore cancel" in seen.text) == ("Detached", True)
    seen = k.run(cell, then=(k.folder / "go").touch, once="attached to job")
    assert ("early" in seen.text, "attached" in seen.text, k.ok("done")) == (True, True, "True")
    assert (k.folder / "runs").read_text() == "x"


@pytest.mark.variants("False")
@pytest.mark.parametrize("by_interrupt", [False, True])
def test_a_cancelled_cell_gives_its_variables(k, by_interrupt):
    k.ok("losses = []")
    cell = "%%lakeshore run q --on-interrupt cancel\nlosses.append(1); epoch = 1\n"
    cell += "try:\n" + textwrap.indent(HOLD, "    ") + "finally:\n    print('last words')"
    seen = k.run(cell, then=k.interrupt if by_interrupt else lambda: cancel_running(k))
    assert (seen.error, k.ok("losses, epoch")) == ("InvocationCancelled", "([1], 1)")
    assert "last words" in seen.text


@pytest.mark.long
def test_a_cell_that_times_out_gives_its_variables(k):
    k.ok(RUN + "pass")
    seen = k.run("%%lakeshore run q --timeout 2\nepoch = 1\n" + HOLD)
    assert (seen.error, "TimeoutError" in seen.text, k.ok("epoch")) == ("InvocationFailed", True, "1")


def test_run_write_is_below_the_notebooks_folder(k):
    k.ok(
        RUN + "from lakeshore import run",
        "%%lakeshore submit q --wait\nrun.write('a.txt').write_text('a')\n'a.txt'",
    )
    assert (k.folder / "a.txt").read_text() == "a"


def test_load_gives_what_a_job_changed(k):
    k.ok("class Net: pass\nnet, rate = Net(), 2", "%%lakeshore run q --name fit\nnet.w = rate; loss = 0.5")
    k.ok("del net, loss; rate = 3", "%lakeshore load fit")
    assert k.ok("net.w, loss, rate, type(net) is Net") == "(2, 0.5, 3, True)"
    assert "no variable 'los'" in k.run("%lakeshore load fit los").text


@pytest.mark.variants("--keep seen,big-kept1")
@pytest.mark.parametrize(
    ("flag", "kept"),
    [("", ["big", "seen", "start"]), ("--keep seen,big", ["big", "seen"]), ("--keep 1K", ["seen", "start"])],
)
def test_a_submitted_cell_keeps_its_variables(k, flag, kept):
    k.ok(RUN + "seen, same, start = [], [], 1")
    k.run(
        f"%%lakeshore submit q --wait --retries 0 {flag}\nbig = bytes(9999); seen.append(same); start += 1\n1 / 0"
    )
    assert k.ok("seen, start") == "([], 1)"
    with Dispatch(k.home / "dispatch.sqlite") as plane:
        with warnings.catch_warnings(action="ignore"):
            values = SyncQueue("q", dispatch=plane).variables(k.ok("_lakeshore").strip("'"))
    assert (sorted(values), values["seen"]) == (kept, [[]])


def test_keep_none_stores_nothing_and_says_so(k):
    k.ok(RUN + "pass")
    assert "discarded" in k.run("%%lakeshore submit q --wait --keep none\nmodel = 1\nloss = 2").text
    assert "--keep excluded it" in k.run("%lakeshore load _lakeshore").text


def test_large_variables_are_stored_once_and_changed_in_place(k):
    k.ok(
        "import numpy as np\ndata = np.zeros(1_000_000)\nhalf = data[::2]\nmany = [np.ones(60_000) for _ in range(5)]"
    )
    names = "len(__import__('lakeshore').SyncQueue('q').plane.content_store.folder.names())"
    k.ok(RUN + "first = data.sum()")
    once = k.ok(names)
    k.ok(RUN + "second = data.sum() + 1")
    assert k.ok(names) == once != "0"
    k.ok(RUN + "data += 2\nmade = np.ones(500_000)\nmore = [each + 1 for each in many]")
    k.ok("made += 1")
    assert (
        k.ok("[int(each) for each in (first, second, half[-1], made.sum(), more[4][0])]")
        == "[0, 1, 2, 1000000, 2]"
    )


@pytest.mark.long
def test_a_cancelled_cell_gives_its_large_variables(k):
    k.ok("import numpy as np")
    cancel = (
        "import lakeshore, time\nlakeshore.SyncQueue('q').cancel(lakeshore.run.invocation_id)\ntime.sleep(60)"
    )
    k.run(RUN + "weights = np.ones(1_000_000)\n" + cancel)
    assert k.ok("int(weights.sum())") == "1000000"


# This test comes last: once the shared kernel has imported PyTorch, every new job process imports it too.
@pytest.mark.parametrize(
    ("library", "seed", "draw"),
    [
        ("numpy", "numpy.random.seed", "numpy.random.rand()"),
        ("torch", "torch.manual_seed", "torch.rand(1).item()"),
    ],
)
def test_random_state_goes_there_and_back(k, library, seed, draw):
    pytest.importorskip(library)
    k.ok(f"import {library}; {seed}(1); want = [{draw} for _ in 'abc']; {seed}(1); got = [{draw}]")
    assert k.ok(RUN + f"got.append({draw})", f"got + [{draw}] == want") == "True"


def test_a_warning_of_a_library_is_shown_once_until_the_filters_change(k):
    k.ok("import numpy as np, warnings")
    cell = RUN + "np.mean([])"
    assert ["Mean of empty slice" in k.run(cell).text for _ in range(2)] == [True, False]
    k.ok("filters = warnings.filters[:]\nwarnings.simplefilter('error', RuntimeWarning)")
    error = k.run(cell).error
    k.ok("warnings.filters[:] = filters")
    assert error == "RuntimeWarning"

"""Which code may change how a library is imported."""

import pytest

from lakeshore.analysis.import_steering import import_steers, source_steers

STEERING = [
    "os.environ['HF_HOME'] = '/data'",
    "os.environ[name] = value",
    "os.environ[f'{name}_HOME'] = value",
    "os.environ['A' if a else 'PATH'] = value",
    "os.environ['XLA_FLAGS'] += ' --x'",
    "os.environ.setdefault('OMP_NUM_THREADS', '1')",
    "os.environ.update(MODE='1')",
    "os.environ.pop('MODE')",
    "del os.environ['MODE']",
    "os.environ |= changes",
    "os.environb[b'MODE'] = b'1'",
    "env = os.environ",
    "configure(os.environ)",
    "mock.patch.dict('os.environ', MODE='1')",
    "getattr(os, 'environ')['MODE'] = '1'",
    "from os import environ as env",
    "from os import environ\nenviron['MODE'] = '1'",
    "os.putenv('MODE', '1')",
    "dotenv.load_dotenv()",
    "spec.loader.exec_module(module)",
    "log.setLevel(0)\nfrom lab import models",
    "log.setLevel(0)\nfrom . import models",
    "warnings.simplefilter('error')\nimport numpy",
    "warnings.filterwarnings('error')\nimport numpy",
    "logging.getLogger('transformers').setLevel(10)\nimport transformers",
    "os.sched_setaffinity(0, {0})\nimport polars",
]
HARMLESS = [
    "rank = os.environ.get('RANK', 0)",
    "rank = int(os.environ['RANK'])",
    "rank = os.environ[name]",
    "is_rank = 'RANK' in os.environ",
    "variables = os.environ.copy()",
    "variables = {**os.environ, 'A': '1'}",
    "from os import environ\nhome = environ['HOME']",
    "os.environ['PYTHONHASHSEED'] = str(seed)",
    "os.environ.setdefault('CUBLAS_WORKSPACE_CONFIG', ':4096:8')",
    "environment = make('an environ of agents')",
    "import torch\nlog.setLevel(0)",
    "log.setLevel(0)\nimport json",
    "from warnings import simplefilter\nimport torch",
    "warnings.filterwarnings('ignore')\nimport torch",
]


def in_function(statement):
    return "def f(name, value):\n" + "".join(f"    {line}\n" for line in statement.splitlines())


def test_a_change_of_the_import_path_counts_only_in_a_function():
    statement = "sys.path.insert(0, 'vendor')\nimport networkx"
    assert source_steers(in_function(statement).encode())
    assert not source_steers(statement.encode())


@pytest.mark.parametrize("statement", STEERING)
def test_a_change_of_the_environment_counts(statement):
    assert source_steers(statement.encode())
    assert source_steers(in_function(statement).encode())


@pytest.mark.parametrize("statement", HARMLESS)
def test_a_read_does_not(statement):
    assert not source_steers(statement.encode())
    assert not source_steers(in_function(statement).encode())


@pytest.mark.parametrize(
    "source, steers",
    [
        ("os.environ['MODE'] = '1'", True),
        ("def later(): os.environ['MODE'] = '1'", False),
        ("def first(): os.environ['MODE'] = '1'\ndef start(): first()\nstart()", True),
        ("if 'torch' in sys.modules: raise ImportError", True),
        ("early = [name for name in ['a', 'b', 'torch'] if name in sys.modules]", True),
        ("def backend(): return 'torch' in sys.modules", False),
        ("import torch\nthis = sys.modules[__name__]", False),
        ("os.environ['MODE'] = (", False),
    ],
)
def test_only_what_the_import_of_a_library_runs_counts(source, steers):
    assert import_steers(source.encode(), ("torch",)) is steers

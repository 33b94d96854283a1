"""Which code may change how a library is imported."""

import pytest

from lakeshore.functions.project.preloads import _steers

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
    "if 'torch' in sys.modules: raise ImportError",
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
    "variables = os.environ.copy()",
    "os.environ['PYTHONHASHSEED'] = str(seed)",
    "os.environ.setdefault('CUBLAS_WORKSPACE_CONFIG', ':4096:8')",
    "environment = make('an environ of agents')",
    "import torch\nlog.setLevel(0)",
    "from warnings import simplefilter\nimport torch",
    "warnings.filterwarnings('ignore')\nimport torch",
]


@pytest.mark.parametrize("source", STEERING + HARMLESS)
def test_a_module_that_may_prepare_an_import_comes_before_the_libraries(source):
    assert _steers(source.encode()) is (source in STEERING)

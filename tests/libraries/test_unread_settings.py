"""A library that renames a private name costs only the setting behind that name, and a note says so."""

import importlib.util

import pytest
from support.cells import RUN
from support.projects import project

RENAME = """
from importlib.machinery import SourceFileLoader
NAMES = {
    "torch._tensor_str": "PRINT_OPTS",
    "pandas._config.config": "_registered_options",
    "sympy.printing.printer": "_global_settings",
}
def get_code(self, name, original=SourceFileLoader.get_code):
    if name not in NAMES:
        return original(self, name)
    return self.source_to_code(self.get_source(name).replace(NAMES[name], NAMES[name] + "_2"), self.path)
SourceFileLoader.get_code = get_code
"""


def test_the_other_settings_travel_in_both_directions(tmp_path):
    if importlib.util.find_spec("torch") is None:
        pytest.skip("needs PyTorch")
    site = tmp_path / "site-packages"
    site.mkdir()
    (site / "sitecustomize.py").write_text(RENAME)
    state = "torch.ones(1).dtype, pd.options.display.max_rows"
    with project(tmp_path) as start:
        k = start(PYTHONPATH=str(site))
        k.ok("import sympy, torch, pandas as pd")
        k.ok("torch.set_default_dtype(torch.float64)\npd.set_option('display.max_rows', 7)")
        seen = k.run(RUN + state)
        assert seen.value == "(torch.float64, 7)"
        assert "PRINT_OPTS" in seen.text and "SymPy printing" in seen.text
        k.ok(RUN + "torch.set_default_dtype(torch.float16)\npd.set_option('display.max_rows', 9)")
        assert k.ok(state) == "(torch.float16, 9)"

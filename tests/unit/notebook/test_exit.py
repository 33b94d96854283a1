"""A program that ends with the extension loaded."""

import subprocess
import sys

import pytest

PROGRAM = """
from IPython.core.interactiveshell import InteractiveShell
InteractiveShell.instance().run_line_magic('load_ext', 'lakeshore')
import httpx
httpx.Client()  # what is loaded determines the order in which Python frees the modules
"""


@pytest.mark.slow
def test_it_exits_quietly(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=90
    )
    assert "Exception ignored" not in done.stderr

"""No saved notebook names a folder of the machine that it ran on."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PRIVATE = re.compile(r"(?<![\w.])/(?:root|home|Users|tmp|var/folders)/[\w.-]+")


def test_saved_notebooks_name_no_folder_and_no_user():
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    names = subprocess.check_output(["git", "ls-files", "-z", "*.ipynb"], cwd=ROOT, text=True).split("\0")
    texts = {name: (ROOT / name).read_text("utf-8") for name in names if (ROOT / name).is_file()}
    assert "notebooks/00_start.ipynb" in texts
    assert PRIVATE.findall('File "/home/ada/train.py"') == ["/home/ada"]
    assert [(name, folder) for name, text in texts.items() for folder in PRIVATE.findall(text)] == []

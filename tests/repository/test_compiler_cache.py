"""The cache in CI's interpreters gives exactly what Python's compilers give."""

import subprocess
import sys
from pathlib import Path

import pytest

SOURCE = (Path(__file__).parents[2] / ".ci/compiler_cache.py").read_text("utf-8")
MODULE = r"""
import dataclasses, re
PATTERNS = [
    re.compile(text, flags)
    for text in (r"(?P<word>\w+) (\d)", rb"(?P<word>\w+) (\d)", "(?x) (?P<word>é+) [ ] (1)")
    for flags in (0, re.IGNORECASE)
]
def define(default):
    return dataclasses.make_dataclass("Point", [("x", int, default)], frozen=True, order=True)
def inner_file():
    return (lambda: 0).__code__.co_filename
"""
PROGRAM = """
import sys
compiled = []
sys.addaudithook(lambda event, args: event == "compile" and compiled.append(args[1]))
sys.path.insert(0, sys.argv[1])
import module
for pattern in module.PATTERNS:
    found = pattern.search("Éé 1" if type(pattern.pattern) is str else b"ab 1")
    print(ascii((pattern, pattern.flags, pattern.groups, found.groups(), found.groupdict(), found.lastgroup)))
print(module.define(1)(), module.define(2)(), module.inner_file() == module.__file__)
print(module.__file__ in compiled)
"""


@pytest.mark.slow
def test_a_second_copy_is_not_compiled_and_an_edited_one_is(tmp_path):
    (tmp_path / "lib/__pycache__").mkdir(parents=True)
    with_cache = f"import sys\nsys.base_prefix = {str(tmp_path)!r}\n{SOURCE}\n"

    def output(start, copy, source=MODULE):
        folder = tmp_path / copy / "site-packages"
        folder.mkdir(parents=True)
        (folder / "module.py").write_text(source, "utf-8")
        command = [sys.executable, "-S", "-c", start + PROGRAM, folder]
        *lines, was_compiled = subprocess.check_output(command, text=True).splitlines()
        return lines, was_compiled

    plain, _ = output("", "plain")
    assert plain[-1] == "Point(x=1) Point(x=2) True"
    assert output(with_cache, "first") == (plain, "True")
    assert output(with_cache, "second") == (plain, "False")
    lines, was_compiled = output(with_cache, "edited", MODULE.replace("Point", "Place"))
    assert (lines[-1], was_compiled) == ("Place(x=1) Place(x=2) True", "True")
    kinds = {entry.name.partition("-")[0] for entry in (tmp_path / "lib/__pycache__").iterdir()}
    assert kinds == {"module", "methods", "pattern"}

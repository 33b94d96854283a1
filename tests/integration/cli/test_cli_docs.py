"""The guide's page on the command line has an example of every command, and all of its examples run."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from support.waiting import wait_until
from unit.planes_http.real_server import RealServer

from lakeshore import Dispatch, conformance
from lakeshore.cli.app import app, run
from lakeshore.conformance import jobs
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.planes.default import set_default_plane
from lakeshore.server.tokens import Tokens

PAGE = (Path(__file__).parents[3] / "docs" / "cli.md").read_text("utf-8")
LINES = [
    line
    for block in re.findall(r"^```bash\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    for line in block.splitlines()
    if line
]


def commands(group=None, path=()):
    """Yield ``(words, command)`` for each command."""
    group = typer.main.get_command(app) if group is None else group
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, (*path, name))
        else:
            yield (*path, name), command


def section_of(words):
    """Return the lines of the page that run a command."""
    return [line for line in LINES if shlex.split(line)[1 : 1 + len(words)] == list(words)]


@pytest.mark.parametrize(("words", "command"), list(commands()), ids=str)
def test_every_command_has_an_example_and_help(words, command):
    assert section_of(words), f"no example of {' '.join(words)}"
    assert command.help
    assert [parameter.name for parameter in command.params if not parameter.help] == []


def submit_as_the_page_does():
    scope = {"__name__": "__main__"}
    for block in re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL):
        exec(compile(block, "page", "exec"), scope)
    return {"JOB": scope["job"], "SPARE": scope["spare"]}


@pytest.mark.slow
def test_the_lines_run(home, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    rules = {name: rule for name, rule in conformance.rules().items() if rule.__module__ == jobs.__name__}
    monkeypatch.setattr(conformance, "rules", lambda: rules)  # other tests run all the rules
    (tmp_path / "token.txt").write_text("tok")
    cell = {"cell_type": "code", "metadata": {"tags": ["parameters"]}, "source": "lr = 0.1"}
    notebook = {"nbformat": 4, "nbformat_minor": 4, "metadata": {}, "cells": [cell]}
    (tmp_path / "train.ipynb").write_text(json.dumps(notebook))
    (home / "kernels").mkdir()
    KernelRecord("lakeshore", None, notebook=os.path.realpath("train.ipynb"), cell_ids=["a"]).save()
    plane = Dispatch(home / "dispatch.sqlite")
    set_default_plane(plane)
    started = []
    with RealServer() as server:
        variables = {"URL": server.url, "TOKEN_ID": Tokens(plane).create(ns="team", role="producer")[1].id}
        for name, value in {**submit_as_the_page_does(), **variables}.items():
            monkeypatch.setenv(name, value)
        assert run(["worker", "once", "--queue", "gpu"]) == 0
        try:
            for line in LINES:
                words = shlex.split(os.path.expandvars(line.partition(" > ")[0]))
                assert words.pop(0) == "lakeshore"
                if words[0] == "--install-completion":
                    continue  # writes to the user's shell; test_cli_store.py tries completion in bash
                if words[0] in ("open", "serve"):
                    continue  # runs until it is stopped
                if words[0] in ("connect", "disconnect") or words[:2] == ["kernel", "add"]:
                    continue  # needs another machine; see tests/integration/connect and tests/kernel
                if words[:2] == ["worker", "start"]:
                    before = len(plane.workers())
                    started.append(subprocess.Popen([sys.executable, "-m", "lakeshore.cli", *words]))
                    wait_until(lambda: len(plane.workers()) == before + 2)  # noqa: B023
                    continue
                assert run(words) in ((0, 1) if words[0] == "doctor" else (0,)), (line, capfd.readouterr())
            assert [process.wait(60) for process in started] == [0]
        finally:
            for process in started:
                process.kill()
                process.wait()
            set_default_plane(None)
            plane.close()
    assert (tmp_path / "jobs-backup.sqlite").exists()

"""The top-level command: its help, and errors as one line with an exit code and no traceback."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
import typer

from lakeshore import errors
from lakeshore.cli import app


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.InvocationFailed("division by zero", type="ZeroDivisionError"), 1),
        (errors.InvocationCancelled("result: cancelled"), 1),
        (errors.WaitTimeout("result: not yet"), 1),
        (errors.UnpackError("not an envelope"), 1),
        (errors.UnknownInvocation("no such job"), 2),
        (errors.NotSupported("cancel: does not have it"), 2),
        (ValueError("--x: expected y"), 2),
        (typer.BadParameter("--x: expected y"), 2),
        (errors.PlaneUnavailable("open: no"), 3),
        (errors.DispatchError("refuses: no valid token"), 3),
        (KeyboardInterrupt(), 130),
        (BrokenPipeError(), 0),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BaseException) else str(value),
)
def test_exit_codes(monkeypatch, capsys, error, code):
    command = typer.Typer(add_completion=False)

    @command.command()
    def fails() -> None:
        raise error

    monkeypatch.setattr(app, "app", command)
    assert app.run([]) == code
    out, err = capsys.readouterr()
    assert out == ""
    assert err.count("\n") == (code != 0)
    assert "Traceback" not in err


INTERRUPTED_IMPORT = """
import signal, sys

class Attribute:
    def __set_name__(self, owner, name):
        signal.raise_signal(signal.SIGINT)

class Interrupter:
    def find_spec(self, name, path, target):
        if name == "typer":
            {interrupt}

sys.meta_path.insert(0, Interrupter())
from lakeshore.cli import main
main(["submit", "math:sqrt", "--queue", "gpu"])
"""


@pytest.mark.parametrize(
    "interrupt",
    ["signal.raise_signal(signal.SIGINT)", "type('Class', (), {'attribute': Attribute()})"],
    ids=["in an import", "in a class definition"],
)
def test_ctrl_c_during_startup_exits_quietly(home, interrupt):
    command = [sys.executable, "-c", INTERRUPTED_IMPORT.format(interrupt=interrupt)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


@pytest.mark.slow
def test_piped_help_groups_the_commands_as_plain_text_without_importing_rich():
    code = "import sys; from lakeshore.cli.app import run; run(['--help']); sys.exit('rich' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    sections = {
        heading: re.findall(r"^  ([a-z]+)  +[A-Z]", rows, re.MULTILINE)
        for heading, rows in re.findall(r"^(\S.*):\n((?:  .*\n)+)", done.stdout, re.MULTILINE)
        if heading != "Options"
    }
    assert [(heading, names[0]) for heading, names in sections.items()] == [
        ("Run jobs", "submit"),
        ("Inspect jobs", "ls"),
        ("Manage jobs and queues", "cancel"),
        ("Workers and servers", "worker"),
        ("Maintain the store", "doctor"),
    ]
    listed = [name for names in sections.values() for name in names]
    assert sorted(listed) == sorted(typer.main.get_command(app.app).commands)
    assert done.stdout.isascii() and "\x1b" not in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 80
    assert "...\n" not in done.stdout.partition("\n")[2], "a summary was truncated"


def test_the_legacy_lease_reaches_the_server(home, monkeypatch):
    def create_app(plane, options):
        raise typer.Exit(int(options.field_lease))

    monkeypatch.setattr("lakeshore.server.app.create_app", create_app)
    monkeypatch.setattr("lakeshore.server.middleware.set_up", lambda form: None)
    assert app.run(["serve", "--port", "0", "--no-auth", "--legacy-lease", "90s"]) == 90


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--json ls", "lakeshore COMMAND --json"),
        ("worker --plane x status", "lakeshore worker COMMAND --plane"),
        ("pause --queue gpu", "without --queue"),
        ("queue", "Did you mean queues?"),
    ],
)
def test_a_misplaced_word_gets_a_hint(capsys, line, advice):
    assert app.run(line.split()) == 2
    assert advice in capsys.readouterr().err


def test_an_invalid_token_error_names_the_variable(monkeypatch, capsys, absent_url):
    monkeypatch.setenv("LAKESHORE_URL", absent_url)
    monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", "two words")
    assert app.run(["ls"]) == 2
    err = capsys.readouterr().err
    assert "LAKESHORE_CLIENT_TOKEN" in err and "two words" not in err

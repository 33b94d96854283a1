"""Errors and their exit codes: one line each, no traceback, whatever a command raises."""

from __future__ import annotations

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
        (ValueError("--x: wants y"), 2),
        (typer.BadParameter("--x: wants y"), 2),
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


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--json ls", "Write it after the command: lakeshore COMMAND --json"),
        ("worker --plane x status", "Write it after the command: lakeshore worker COMMAND --plane"),
        ("pause --queue gpu", "QUEUE is an argument: write it without --queue."),
        ("queue", "Did you mean queues?"),
    ],
)
def test_a_word_in_the_wrong_place_leads_to_the_right_one(capsys, line, advice):
    assert app.run(line.split()) == 2
    assert advice in capsys.readouterr().err


def test_an_error_names_the_token_that_cannot_be_one(monkeypatch, capsys):
    monkeypatch.setenv("LAKESHORE_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", "two words")
    assert app.run(["ls"]) == 2
    assert "(or LAKESHORE_CLIENT_TOKEN): holds a character" in capsys.readouterr().err

"""The extension leaves IPython as it found it, and works beside other libraries' changes to IPython."""

import contextlib
import os
import random
import sys

import pytest

INVALID = "%%lakeshore submit gpu\nx = ("


def snapshot(shell):
    """Return everything through which the extension can be called."""
    owners = {"shell": shell, "os": os, "os.path": os.path, "random": random, "sys": sys}
    return {
        **{
            f"{owner_name}.{name}": value
            for owner_name, owner in owners.items()
            for name, value in vars(owner).items()
            if callable(value) and not name.startswith("last_")
        },
        **{event: list(callbacks) for event, callbacks in shell.events.callbacks.items()},
        "magics": {kind: set(table) for kind, table in shell.magics_manager.magics.items()},
        "configurables": list(shell.configurables),
        "matchers": list(shell.Completer.custom_matchers),
        "transformers": [
            *shell.ast_transformers,
            *shell.input_transformers_cleanup,
            *shell.input_transformers_post,
        ],
    }


def test_unloading_reverses_everything(nb):
    nb("%unload_ext lakeshore")
    before = snapshot(nb.shell)
    nb("%load_ext lakeshore")
    nb("x = 1")
    for _ in range(2):  # these errors are never displayed
        with contextlib.suppress(SyntaxError):
            nb.shell.run_cell_magic("lakeshore", "submit gpu", "x = (")
    assert snapshot(nb.shell) != before
    nb("%unload_ext lakeshore")
    assert snapshot(nb.shell) == before
    assert not [each for each in before["configurables"] if "lakeshore" in type(each).__module__]


def test_another_librarys_display_of_syntax_errors_is_kept(nb):
    calls = []

    def theirs(*args, **kwargs):
        calls.append(sys.exc_info()[0])

    nb.shell.showsyntaxerror = theirs  # as rich.traceback.install does
    assert "line 2" in nb.refused(INVALID)
    assert nb.shell.showsyntaxerror is theirs and not calls
    nb.shell._showtraceback = None
    nb.refused(INVALID)
    assert calls == [SyntaxError]


@pytest.mark.parametrize("completer", [None, object()])
def test_a_shell_with_another_completer_has_the_magics(nb, monkeypatch, completer):
    monkeypatch.setattr(nb.shell, "Completer", completer)
    nb("%reload_ext lakeshore")
    assert nb("%lakeshore ls") == []

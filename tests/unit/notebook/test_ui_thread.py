"""The UI thread survives a Ctrl-C that arrives while a panel is being added."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import NoReturn

import pytest
from IPython.core.events import EventManager
from IPython.core.interactiveshell import InteractiveShell

from lakeshore.notebook.panels.surface import UiThread


class IdlePanel:
    over = False

    def is_late(self, since: float) -> bool:
        return False

    def tick(self, now: float) -> int:
        return 0

    def close(self) -> None:
        self.over = True


def interrupt(*args: object) -> NoReturn:
    raise KeyboardInterrupt


@pytest.fixture(params=[(EventManager, "register"), (threading.Thread, "start")], ids=lambda step: step[1])
def interrupted(request: pytest.FixtureRequest, bare_shell: InteractiveShell) -> Iterator[UiThread]:
    ui = UiThread()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*request.param, interrupt)
        with pytest.raises(KeyboardInterrupt):
            ui.add(IdlePanel())
    yield ui
    ui.shutdown(timeout=60)


def test_shutdown_works_after_the_interrupt(interrupted: UiThread, bare_shell: InteractiveShell) -> None:
    interrupted.shutdown()
    assert interrupted.catch_up not in bare_shell.events.callbacks["post_run_cell"]


def test_later_panels_work_after_the_interrupt(interrupted: UiThread, bare_shell: InteractiveShell) -> None:
    callbacks = bare_shell.events.callbacks["post_run_cell"]
    panels = [IdlePanel(), IdlePanel()]
    for panel in panels:
        interrupted.add(panel)
    assert callbacks.count(interrupted.catch_up) == 1
    interrupted.shutdown(timeout=60)
    assert interrupted.catch_up not in callbacks
    assert all(panel.over for panel in panels)

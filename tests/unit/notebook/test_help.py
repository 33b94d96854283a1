"""The help is short, leads to every option, and is true."""

from __future__ import annotations

import inspect
import re

import pytest

from lakeshore import daemon, run_worker
from lakeshore.magics import commands


@pytest.mark.parametrize("ask", ["%lakeshore?", "%%lakeshore?", "%lakeshore help"])
def test_the_overview_lists_each_command_once_on_two_screens(nb, ask):
    shown = nb.run(ask).out
    listed = re.findall(r"^  ([a-z]+) +[a-z]", shown, re.MULTILINE)
    assert sorted(listed) == sorted(commands.COMMANDS)
    assert listed[0] == "submit"
    assert len(shown.splitlines()) <= 90
    assert all(len(line) <= 80 for line in shown.splitlines() if "File:" not in line)


def test_the_help_of_a_command_or_of_its_actions_has_every_flag(nb):
    for command in commands.COMMANDS:
        shown = nb.run(f"%lakeshore help {command}").out
        if f"%lakeshore help {command} ACTION" in shown:
            for action in commands.first_argument([command]).choices:
                shown += nb.run(f"%lakeshore help {command} {action}").out
        assert [flag for flag in commands.flags(command) if flag not in shown] == [], command


@pytest.mark.parametrize("ask", ["%lakeshore help worker stop", "%lakeshore worker stop -h"])
def test_the_help_of_worker_stop_has_the_grace_period_of_threads_and_processes(nb, ask):
    (seconds,) = re.findall(r"gets\s+(\d+)\s+seconds", nb.run(ask).out)
    of_threads = inspect.signature(run_worker).parameters["grace"].default
    assert float(seconds) == of_threads == daemon.parser().get_default("grace")


def test_the_example_of_a_dry_run_runs_its_first_call_and_submits_nothing(nb):
    shown = " ".join(nb.run("%lakeshore help submit").out.split())
    (example,) = re.findall(r"`([^`]*load_data[^`]*)`", shown)
    nb("loads = []\ndef load_data(): loads.append(1)\ndef train(data): pass")
    cell = nb.run(f"%%lakeshore submit gpu --dry-run\n{example}")
    assert cell.error is None and "train(data)" in cell.out
    assert nb.names["loads"] == [1]
    assert nb.plane.invocations() == []

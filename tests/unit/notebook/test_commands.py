"""The subcommands of the magics: flags, help, and suggestions for typos."""

from __future__ import annotations

import math
from typing import Any

import pytest
from IPython.core.error import UsageError

from lakeshore.magics import commands
from lakeshore.notebook import arguments
from lakeshore.notebook.words import split


def submit(line: str) -> Any:
    return commands.parse("submit", split(line))


@pytest.mark.parametrize(
    ("line", "wait", "queue"),
    [
        ("gpu", None, "gpu"),
        ("gpu -w", math.inf, "gpu"),
        ("gpu --wait", math.inf, "gpu"),
        ("-w gpu", math.inf, "gpu"),
        ("--wait --queue gpu", math.inf, "gpu"),
        ("--queue=gpu", None, "gpu"),
        ("-w 5 gpu", 5.0, "gpu"),
        ("gpu -w5", 5.0, "gpu"),
        ("gpu --wait=2m", 120.0, "gpu"),
        ("gpu -w 1h30m", 5400.0, "gpu"),
        ("-w 90 min gpu", 5400.0, "gpu"),
        ("-w '1 h' gpu", 3600.0, "gpu"),
        ("-w 5 h", 5.0, "h"),
        ("gpu -w 1.5 -q", 1.5, "gpu"),
    ],
)
def test_wait(line: str, wait: float | None, queue: str) -> None:
    made = submit(line)
    assert (made.wait, made.queue) == (wait, queue)


def test_submit_flags() -> None:
    made = vars(
        submit(
            "gpu -o a -r b -n name -k key -p -1.5 --delay 2m -a x=1 --arg y='z w' --fn f --retries 3 "
            "--timeout 1h -w --on-interrupt cancel -q --text --max-size 5M --dry-run --plane p "
            "--after a --after b --after-any c --cron '0 3 * * *' --tz UTC --missed all --overlap "
            "--tag d --tag e --ranks 4 --grid z=[1, 2]"
        )
    )
    text = {"queue": "gpu", "out": "a", "result": "b", "name": "name", "key": "key", "fn": "f", "plane": "p"}
    numbers = {"priority": -1.5, "delay": 120.0, "retries": 3, "timeout": 3600.0, "max_size": 5 * 2**20}
    switches = {
        "keep": None,
        "cell": False,
        "failed": False,
        "resume": False,
        "wait": math.inf,
        "on_interrupt": "cancel",
        "quiet": True,
        "text": True,
    }
    more = {"arg": [("x", "1"), ("y", "'z w'")], "dry_run": True, "notify": False, "ranks": 4}
    more |= {
        "after": ["a", "b"],
        "after_any": ["c"],
        "tags": ["d", "e"],
        "grid": [("z", "[1, 2]")],
        "cron": "0 3 * * *",
        "tz": "UTC",
        "missed": "all",
        "overlap": True,
    }
    assert made == {**text, **numbers, **switches, **more, "env": []}
    assert submit("gpu -p -1e3").priority == -1000.0
    assert submit("gpu --priority -2").priority == -2.0
    assert submit("gpu").max_size is None


@pytest.mark.parametrize(
    ("line", "terms"),
    [
        ("gpu cpu", ["unknown", "'cpu'"]),
        ("gpu --tag long run", ["'run'", "quotes"]),
        ("gpu --retires 3", ["'--retires'", "--retries"]),
        ("gpu --on-interupt cancel", ["'--on-interupt'", "--on-interrupt"]),
        ("gpu -p high", ["--priority", "'high'"]),
        ("gpu -p nan", ["'nan'", "finite"]),
        ("gpu --delay soon", ["--delay", "'soon'"]),
        ("gpu -o 1x", ["'1x'", "variable name"]),
        ("gpu -o for", ["'for'", "variable name"]),
        ("gpu -a lr", ["'lr'", "NAME=EXPRESSION"]),
        ("gpu --max-size big", ["--max-size", "'big'"]),
        ("gpu --on-interrupt stop", ["'stop'", "detach"]),
        ("gpu --wai", ["'--wai'", "--wait"]),
    ],
)
def test_usage_errors(line: str, terms: list[str]) -> None:
    with pytest.raises(UsageError, match="%%lakeshore submit") as wrong:
        submit(line)
    assert all(term in str(wrong.value) for term in terms), wrong.value
    assert "\n" not in str(wrong.value)


@pytest.mark.parametrize("command", commands.COMMANDS)
@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_help_on_each(command: str, flag: str) -> None:
    with pytest.raises(arguments.HelpWanted, match=f"lakeshore {command}"):
        commands.parse(command, [flag])


@pytest.mark.parametrize("age", ["90 min", "1 h 30 min", "1h30", "'2 days'", "1.5 h"])
def test_durations_of_two_words(age: str) -> None:
    parsed = commands.parse("prune", split(f"--older-than {age} --dry-run"))
    assert parsed.dry_run and parsed.older_than in (5400, 172_800)


@pytest.mark.parametrize("flags", ["--state Failed,cancelled", "--state failed --state CANCELED"])
@pytest.mark.parametrize("command", ["ls", "prune"])
def test_states_are_taken_as_in_a_terminal(command: str, flags: str) -> None:
    assert commands.parse(command, split(flags)).state == ["failed", "cancelled"]


def test_sizes_of_two_words_and_names_that_are_units() -> None:
    assert submit("--max-size 10 GB gpu").max_size == 10 * 2**30
    assert submit("--timeout 5 h").queue == "h"
    assert commands.parse("wait", split("--timeout 5 h")).refs == ["h"]


@pytest.mark.parametrize(("line", "queue"), [("", None), ("--fresh", None), ("--queue gpu --fresh", "gpu")])
def test_a_cell_without_a_command_is_run(line: str, queue: str | None) -> None:
    command, options = commands.parse_line(line, "x = 1", eval)
    assert (command, options.queue) == ("run", queue)


@pytest.mark.parametrize("line", ["gpu", "rnu gpu", "Run", "exec", "--fresh run", "--fresh gpu", "queues"])
def test_another_first_word_is_not_taken_for_a_queue(line: str) -> None:
    with pytest.raises(UsageError, match="%%lakeshore run"):
        commands.parse_line(line, "x = 1", eval)

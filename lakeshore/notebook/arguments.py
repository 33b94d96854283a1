"""The argument parser of the magics, and the types of their values."""

from __future__ import annotations

import argparse
import keyword
import math
import re
import unicodedata
from collections.abc import Callable
from typing import Any, NoReturn

from IPython.core.error import UsageError

from lakeshore.base.text import parse_duration, parse_size
from lakeshore.operations.usage import missing_arguments

_RESERVED = re.compile(r"__\w+__|get_ipython|In|Out|exit|quit|_+|_i+|_[iod]h|_i?\d+")
KEEP_HELP = (
    "A list of names, such as model,losses, stores only those variables. A size, such as 100M, stores the "
    "smallest variables that together fit in that size. 'none' stores no variables."
)
GPU_ADVICE = (
    "A job uses the GPUs of its worker's machine. To run jobs on another machine, use %lakeshore connect HOST"
)


class HelpWanted(Exception):
    """Raised for `-h`. The message is the help text."""


class _Refusal(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        parser.error(f"unknown option {self.option_strings[0]}. {self.const}")


class Parser(argparse.ArgumentParser):
    """An `ArgumentParser` that raises an exception instead of exiting, which would stop the kernel."""

    def refuse(self, flag: str, advice: str) -> None:
        """Answer a flag that users expect from other commands with advice, instead of a similar flag."""
        hidden = argparse.SUPPRESS
        self.add_argument(flag, action=_Refusal, nargs="?", const=advice, default=hidden, help=hidden)

    def error(self, message: str) -> NoReturn:
        """Raise `UsageError` with the message and a short usage line that omits the flags."""
        if missing := re.fullmatch("the following arguments are required: (.*)", message):
            # Some versions of argparse also list the arguments that may be empty.
            optional = {action.metavar for action in self._actions if action.nargs == "*"}
            names = [name for name in missing[1].split(", ") if name not in optional]
            message = missing_arguments(names, "%lakeshore")
        words = [self.prog]
        for action in self._actions:
            if not action.option_strings:
                name = str(action.metavar or action.dest)
                forms = {"?": f"[{name}]", "*": f"[{name}…]", "+": f"{name}…"}
                words.append(forms.get(str(action.nargs), name))
        if any(action.option_strings and action.dest != "help" for action in self._actions):
            words.append("[flags]")
        sentence = message if message.endswith((".", "?")) else f"{message}."
        # IPython rejects a cell magic without a body, even with -h.
        more = f"%lakeshore help {self.prog.split()[-1]}" if self.prog.startswith("%%") else "-h"
        raise UsageError(f"{sentence} Usage: {' '.join(words)} ({more} for details)")

    def print_help(self, file: Any = None) -> NoReturn:
        """Raise `HelpWanted` with the help text, which the magic displays."""
        raise HelpWanted(self.format_help())


def variable_name(text: str) -> str:
    """Accept the name of a variable that the user may assign."""
    if not text.isidentifier() or keyword.iskeyword(text):
        raise argparse.ArgumentTypeError(f"expected a variable name, got {text!r}")
    if _RESERVED.fullmatch(unicodedata.normalize("NFKC", text)):
        raise argparse.ArgumentTypeError(
            f"{text!r} is reserved by Python or IPython. Choose another name, such as 'job'"
        )
    return text


def nonempty_text(text: str) -> str:
    """Accept any text but the empty string."""
    if not text:
        raise argparse.ArgumentTypeError("expected a non-empty string")
    return text


def finite_number(text: str) -> float:
    """Parse a number other than infinity and NaN."""
    try:
        number = float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a number, got {text!r}") from None
    if not math.isfinite(number):
        raise argparse.ArgumentTypeError(f"expected a finite number, got {text!r}")
    return number


def parsed_by(parse: Callable[[str], object]) -> Callable[[str], Any]:
    """Wrap `parse` so that argparse reports its error messages unchanged."""

    def convert(text: str) -> object:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return convert


duration = parsed_by(parse_duration)


def duration_or_inf(text: str) -> float:
    """Parse a duration in seconds, or ``inf``."""
    return math.inf if text == "inf" else duration(text)


def positive_integer(text: str) -> int:
    """Parse an integer of at least 1."""
    try:
        number = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected an integer, got {text!r}") from None
    if number < 1:
        raise argparse.ArgumentTypeError(f"expected an integer >= 1, got {text!r}")
    return number


def port_number(text: str) -> int:
    """Parse the number of a TCP port."""
    if not (text.isdecimal() and 0 < int(text) < 2**16):
        raise argparse.ArgumentTypeError(f"expected a port from 1 to 65535, such as 7860, got {text!r}")
    return int(text)


def assignment(text: str) -> tuple[str, str]:
    """Parse ``NAME=EXPRESSION`` into the name and the expression's source."""
    name, sign, value = text.partition("=")
    if not sign or not name.strip().isidentifier() or not value.strip():
        raise argparse.ArgumentTypeError(f"expected NAME=EXPRESSION, such as lr=0.1, got {text!r}")
    return name.strip(), value.strip()


def kept_variables(text: str) -> int | tuple[str, ...]:
    """Parse `--keep` into a maximum size in bytes or a tuple of names. An empty tuple keeps nothing."""
    if text[:1].isdigit():
        return (text.strip("0") and parsed_by(parse_size)(text)) or ()
    names = () if text.lower() == "none" else tuple(name.strip() for name in text.split(","))
    if not all(name.isidentifier() for name in names):
        raise argparse.ArgumentTypeError(
            f"expected comma-separated variable names, a size such as 100M, or 'none', got {text!r}"
        )
    return names


def add_ref(p: Parser) -> None:
    """Add the argument that names one job."""
    p.add_argument(
        "ref",
        metavar="REF",
        help="job id, its start or end, idempotency key, or variable that holds a job id",
    )


def add_waiting(p: Parser) -> None:
    """Add the options that make a job wait for others, and that report its end."""
    add = p.add_argument
    for flag, condition in (
        ("--after", " has succeeded"),
        ("--after-any", " has finished, even if JOB failed"),
    ):
        what = f"start the new job after JOB{condition}. This option can be repeated."
        add(flag, metavar="JOB", action="append", default=[], help=what)
    add(
        "--notify",
        action="store_true",
        help="show a browser notification when all jobs have finished. If the worker's LAKESHORE_NOTIFY "
        "environment variable specifies a webhook or command, the notification is also sent there.",
    )

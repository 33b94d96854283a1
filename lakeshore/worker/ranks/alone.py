"""Refuse a training that each rank would do by itself, unless the job's code asks for that.

Rank 0 is never refused, because a script may leave any work to it. It waits for the other ranks before it
stores a result, so their error still fails the job.
"""

from __future__ import annotations

import functools
import gc
import re
import sys
import traceback
from types import CodeType, FunctionType
from typing import Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_standard_or_ours, is_users_module
from lakeshore.base.integrations import registry
from lakeshore.errors import TransportError
from lakeshore.worker.outcome import Declined
from lakeshore.worker.ranks import member

_RANK: Final = re.compile(r"(\w+_)?(rank|process_index)", re.IGNORECASE)


def refuse(trainer: str, fix: str) -> None:
    """Fail the job without a retry, unless this is rank 0."""
    if member.own_rank:
        message = f"{trainer} would work alone in each rank. {fix}"
        raise Declined(TransportError.__name__, message, retry_after=None)


@functools.cache
def refuse_unless_divided(trainer: str, fix: str) -> None:
    """Act like `refuse`, unless the job reads its rank, as one does that gives each rank its own work."""
    if member.own_rank and not any(map(_reads_rank, _code_of_job())):
        refuse(trainer, f"{fix} To train a separate model in each rank, choose it by os.environ['RANK'].")
    note(trainer, fix)


@functools.cache
def note(trainer: str, fix: str) -> None:
    """Say once in the job's log that the ranks do not share some work."""
    if member.own_rank == 1:
        sys.stderr.write(f"lakeshore: {trainer} works alone in each rank. {fix}\n")


def _code_of_job() -> set[CodeType]:
    functions = (each for each in gc.get_objects() if type(each) is FunctionType)
    codes = {each.__code__ for each in functions if is_users_module(each.__module__)}
    for frame, _ in traceback.walk_stack(None):  # a whole cell, or the function of an installed package
        package = registry.package_of(frame.f_globals.get("__name__", "__main__"))
        if is_users_module(package) or not (is_standard_or_ours(package) or package in registry.packages()):
            codes.add(frame.f_code)
    return codes


def _reads_rank(code: CodeType) -> bool:
    names = bytecode.identifiers(code) | set(filter(str.isupper, bytecode.string_literals(code)))
    return any(map(_RANK.fullmatch, names))

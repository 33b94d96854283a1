"""Ask the user whether to use earlier jobs, for a cell and for a sweep."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Any, Final

from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.notebook.notes import listed
from lakeshore.notebook.panels.surface import can_ask

_ANSWERS: Final = {"y": "yes", "n": "no", "a": "yes to all", "r": "replace"}
_SPELLINGS: Final = {"": "n", "all": "a"} | {word: letter for letter, word in _ANSWERS.items()}


def ask(question: str, letters: str = "yn") -> str:
    """Return one of these `letters`. The default is no. After a typo, which may mean either, ask again."""
    choices = ", ".join(f"{letter} = {_ANSWERS[letter]}" for letter in letters)
    prompt = f"lakeshore: {question} [{choices}; default: no] "
    while True:
        try:
            answer = " ".join(input(prompt).lower().split())
        except KeyboardInterrupt as error:
            vars(error)["_render_traceback_"] = lambda: ["KeyboardInterrupt: the cell did not run"]
            raise
        answer = _SPELLINGS.get(answer, answer)
        if answer in tuple(letters):
            return answer
        prompt = f"lakeshore: answer {choices}. To run nothing, interrupt the kernel. "


def ask_to_reuse(
    shell: Any, key: CellKey, jobs: Collection[Earlier], question: str, *, may_replace: bool = False
) -> str | None:
    """Return "y", "n" or "r" for using some earlier jobs of a cell, or None if nobody can answer.

    "Yes to all" also answers for the cells that follow without a pause, until one of them starts a job. It
    does not cover a cell that runs for the second time, a job whose inputs differ, or one that has lost
    variables or files.
    """
    session = session_of(shell)
    has_agreed = session.jobs.agreed_at >= session.light.busy_since
    # Several cells often add to one log, which is no reason to ask about each of them.
    is_intact = not _objections(shell, jobs) and not any(job.has_lost_output for job in jobs)
    if has_agreed and key not in session.jobs.started and is_intact:
        return "y"
    if not can_ask(shell):
        return None
    answer = ask(question, "ynar" if may_replace else "yna")
    if answer == "a":
        session.jobs.agreed_at = time.time()
        return "y"
    return answer


def doubts(shell: Any, jobs: Collection[Earlier]) -> str:
    """Return the sentences about what is known to be wrong with some jobs, each with a leading period."""
    text = _objections(shell, jobs)
    if overwritten := dict.fromkeys(name for job in jobs for name in job.overwritten):
        text += f". These outputs differ now, and are not written again: {listed(overwritten, '{}')}"
    return text


def _objections(shell: Any, jobs: Collection[Earlier]) -> str:
    process = session_of(shell).jobs.process
    differences = dict.fromkeys(what for job in jobs for what in job.differences)
    of_others = (job for job in jobs if job.envelope.cfg["process"] != process)
    lost = dict.fromkeys(name for job in of_others for name in job.unstored)
    text = f". The following differ now: {listed(differences, '{}')}" if differences else ""
    if lost:
        text += f". The notebook cannot get {listed(lost)}, which existed only in a worker's process"
    return text

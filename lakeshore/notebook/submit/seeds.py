"""Decide whether the notebook's random seeds apply to the jobs of `%%lakeshore submit`."""

from __future__ import annotations

import re
from types import CodeType
from typing import Any, Final, Protocol

from lakeshore.analysis.bytecode import identifiers, suspends
from lakeshore.analysis.mentions import words_reached
from lakeshore.analysis.parsing import WORD, compile_source
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.patching import tolerating
from lakeshore.cells import generators
from lakeshore.cells.call_settings.rank_seeds import _seeding_calls, _seeds, seeded_states
from lakeshore.functions.source import inner_function

_SPLITS: Final = re.compile(r"\b(random_split|train_test_split|randperm|permutation)\b")


class Seeding(Protocol):
    """What the kernel has recorded about the seeds of its random generators."""

    seeded_by_cells: set[str]
    """The generators for which a statement of the notebook has called a seeding function."""

    def is_seeded(self, name: str, /) -> bool:
        """Return whether the state of a generator follows from a seed."""


def states_for(seeding: Seeding, code: CodeType, *, repeats: bool) -> dict[str, Any]:
    """Return the states of the seeded random generators from which a whole cell's job continues.

    Scheduled jobs (`repeats`) get no states, since they would all draw the same numbers. A cell that yields
    or awaits gets none either, since the worker's own code runs between its steps.
    """
    if repeats or suspends(code):
        return {}
    return {name: state for name, state in generators.states().items() if seeding.is_seeded(name)}


def hint(shell: Any, seeding: Seeding, states: dict[str, Any], source: str) -> str | None:
    """Return a hint about the random numbers of jobs that received these generator `states`.

    Code that contains the word "seed" is assumed to set its own seed, also in the functions that it calls.
    """
    text = _hint(shell, seeding, states, source)
    return None if text is None or _names_seed(source, shell.user_ns) else text


def _names_seed(source: str, namespace: dict[str, Any]) -> bool:
    """Return whether a cell, or the user's code that it leads to, has the word "seed"."""
    if "seed" in source.lower():
        return True
    with tolerating("find out whether a job sets a seed"):
        code = compile_source(source.encode(errors="replace"))  # None if it has a magic, or awaits
        own = set(WORD.findall(source))
        words = words_reached(code, own if code is None else (), namespace)
        if any("seed" in word.lower() for word in words):
            return True
        return any(b"seed" in text.lower() for text in _unloaded_sources(words | own))
    return False


def _unloaded_sources(words: set[str]) -> list[bytes]:
    """Return the user's scripts, and the modules that only the job imports, which some words may name."""
    from lakeshore.functions.project import sources  # few submissions get this far
    from lakeshore.functions.project.import_path import has_entry

    named = {word for word in words if has_entry(word.partition(".")[0])}
    members = {f"{package}.{word}" for package in named for word in words if word.isidentifier()}
    bundle = sources.bundle_for(sources.Wanted(frozenset(named | members)))
    return [module.source for module in bundle.modules.values() if not module.mark]


def _hint(shell: Any, seeding: Seeding, states: dict[str, Any], source: str) -> str | None:
    earlier = vars(shell).get("_lakeshore_random_states")
    shell._lakeshore_random_states = states or earlier
    known = generators.generators_of(registry.imported())
    loaded = [name for name in known if libraries.loaded(name) is not None]
    names = " and ".join(name for name in loaded if _has_notebooks_seed(shell, seeding, name, source))
    if names and not states:
        return (
            f"the notebook's seed for {names} does not apply to the job. "
            "For reproducible numbers, set the seed inside the job"
        )
    if names and states == earlier:
        return (
            f"the job starts with the same random state for {names} as the previous job, so both may draw "
            "the same numbers. To get different numbers, set another seed"
        )
    return None


def _has_notebooks_seed(shell: Any, seeding: Seeding, name: str, source: str) -> bool:
    """Return whether a cell has seeded a generator. Its state may also show the seed of a job on a thread."""
    if name in seeding.seeded_by_cells:
        return True
    # The cells before `%load_ext lakeshore` have no record.
    may_draw = "random" in source and seeding.is_seeded(name)
    return may_draw and any(_seeds(function, name) for function in _seeding_calls(shell.user_ns))


def hint_for_ranks(shell: Any, seeding: Seeding, source: str, fn: object, n_jobs: int) -> str | None:
    """Return a hint about the random numbers of jobs with ranks, which get all seeded generators."""
    names_seed = _names_seed(source, shell.user_ns)
    function = inner_function(fn)
    if function is not None:
        source = " ".join([source, *sorted(identifiers(function.__code__))])
    states = seeded_states()
    of_any_job = _hint(shell, seeding, states, source)
    if names_seed or re.search("seed|random_state", source.lower()):
        return None
    if not states and (split := _SPLITS.search(source)):
        return (
            f"the notebook has set no seed, so {split[0]} may give each rank another result, and one rank "
            "may train on the rows that another holds out. Set a seed before you submit the job"
        )
    if states and n_jobs > 1:
        return (
            f"all {n_jobs} jobs start with the same random state. To get different numbers, set a seed "
            "inside the function"
        )
    return of_any_job

"""The state of libraries that a job on a thread shares with the cells of its kernel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.analysis.mentions import Mentions
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import tolerating
from lakeshore.cells.generators import GENERATORS

_SEEDING_ALL: Final = r".*\.(seed_everything|set_seed|set_random_seed)$"


class SharedState(NamedTuple):
    """A value of which a process has only one.

    Attributes
    ----------
    label : str
        What messages call it.
    get : callable
        Takes the library's module, and returns the value as plain data.
    may_change, may_read : callable
        Return whether some code may change the value, or depend on it.
    """

    label: str
    get: Callable[[Any], Any]
    may_change: Callable[[Mentions], bool]
    may_read: Callable[[Mentions], bool]


SHARED_STATES: Final = Feature[SharedState]("sharing")
"""The shared states of each module."""


def global_generator(module: str, may_draw: Callable[[Mentions], bool]) -> SharedState:
    """Describe the global random generator of a module."""

    def may_use(code: Mentions) -> bool:
        return may_draw(code) or code.matches(_SEEDING_ALL)

    return SharedState(f"the global random generator of `{module}`", GENERATORS[module].get, may_use, may_use)


_OF_PYTHON: Final = global_generator("random", lambda code: code.matches(r"random\.(?!getstate)[a-z]"))


def environment_variable(name: str) -> SharedState:
    """Describe an environment variable."""
    return SharedState(
        f"the environment variable {name}",
        get=lambda os: os.getenv(name),
        may_change=lambda code: not code.words.isdisjoint([name, "environ", "dotenv", "load_dotenv"]),
        may_read=lambda code: name in code.words,
    )


def read_states() -> dict[SharedState, Any]:
    """Return the value of each state whose library is loaded."""
    values = {}
    for name, state in [("random", _OF_PYTHON), *SHARED_STATES.with_modules(registry.imported())]:
        module = libraries.loaded(name)
        if module is not None:
            with tolerating(f"read {state.label}"):
                values[state] = state.get(module)
    return values

"""Read and set the global random generators of `random` and of libraries, and detect seeding."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import tolerating
from lakeshore.cells import twister

_FIRST_WORD: Final = 0x80000000
"""The first word of the Mersenne Twister between `random.seed` and the first draw (``init_by_array``)."""


class Generator(NamedTuple):
    """Accessors for one library's generator. Each function takes the library's module.

    Attributes
    ----------
    is_seeded : callable
        Returns True if the generator's state shows that it was seeded.
    move_on : callable, optional
        Takes a branch too, and sets a state that follows from it and the present one. `is_seeded` stays.
    """

    get: Callable[[Any], Any]
    put: Callable[[Any, Any], object]
    is_seeded: Callable[[Any], bool]
    move_on: Callable[[Any, object], object] | None = None


GLOBAL_GENERATORS: Final = Feature[Generator]("settings")
"""The generator of each module. It travels as a setting, but only prevents reuse once it has been seeded."""
OBJECTS: Final = Feature[Callable[[Any, object], object]]("settings")
"""For the classes of other generators, the counterpart of `Generator.move_on`."""
moved: Final[dict[str, Any]] = {}
"""The states that `move_on` has set last, which are no seeds of the user's."""


def derived_seed(state: object, branch: object, n_bytes: int = 16) -> int:
    """Return a number that depends only on the `repr` of a generator's state and of a branch."""
    return int.from_bytes(hashlib.shake_256(repr((state, branch)).encode()).digest(n_bytes))


def _move_python(random: Any, branch: object) -> None:
    state = random.getstate()
    # A seed that fills the whole state looks like the system's entropy.
    random.seed(derived_seed(state, branch, 16 if twister.follows_from_seed(state) else 4 * len(state[1])))


_OF_PYTHON: Final = Generator(
    lambda random: random.getstate(),
    lambda random, state: random.setstate(state),
    lambda random: False,  # a new generator looks like a seeded one
    _move_python,
)


def generators_of(packages: Iterable[str]) -> dict[str, Generator]:
    """Return Python's generator and those of some packages, by the names of their modules."""
    return {"random": _OF_PYTHON} | dict(GLOBAL_GENERATORS.with_modules(packages))


class _AllGenerators(Mapping[str, Generator]):
    """Loads integrations only as they are needed: one for a lookup, and all of them for iteration."""

    def __getitem__(self, name: str) -> Generator:
        return generators_of([registry.package_of(name)])[name]

    def __iter__(self) -> Iterator[str]:
        return iter(generators_of(registry.packages()))

    def __len__(self) -> int:
        return len(generators_of(registry.packages()))


GENERATORS: Final = _AllGenerators()
"""The generators, by the name of the library's module. The code of stored jobs uses this name."""


def loaded() -> dict[str, Generator]:
    """Return the generators whose libraries are loaded."""
    declared = generators_of(registry.imported())
    return {name: generator for name, generator in declared.items() if libraries.loaded(name) is not None}


def move_on(branch: object) -> None:
    """Give each loaded generator a state that depends only on its present one and on `branch`."""
    for name, generator in loaded().items():
        if generator.move_on is not None:
            with tolerating(f"change the random state of {name}"):
                generator.move_on(libraries.loaded(name), branch)
                moved[name] = generator.get(libraries.loaded(name))


def states() -> dict[str, Any]:
    """Return the state of each generator whose library is loaded, as plain values."""
    found = {}
    for name, generator in loaded().items():
        with tolerating(f"read the random state of {name}"):
            found[name] = generator.get(libraries.loaded(name))
    return found


def restore(saved: Mapping[str, Any]) -> None:
    """Apply a result of `states`, or a part of it, to the libraries that are loaded."""
    for name, state in saved.items():
        module = libraries.loaded(name)
        if module is not None:
            GENERATORS[name].put(module, state)


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Undo what the block does to the generators."""
    before = states()
    try:
        yield
    finally:
        now = states()
        restore({name: state for name, state in before.items() if now.get(name) != state})


def shows_seed(name: str) -> bool:
    """Return whether the state of a library's generator shows that it was seeded."""
    module = libraries.loaded(name)
    if module is not None:
        with tolerating(f"read the random state of {name}"):
            return bool(GENERATORS[name].is_seeded(module))
    return False


def was_just_seeded(name: str, state: Any) -> bool:
    """Return whether a generator that has just changed to `state` was seeded."""
    if name != "random":
        return shows_seed(name)
    _, words, _ = state
    return bool(words[0] == _FIRST_WORD)

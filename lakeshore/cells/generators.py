"""Read and set the global random generators of `random` and of libraries, and detect seeding."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import tolerating

_FIRST_WORD: Final = 0x80000000
"""The first word of the Mersenne Twister between `random.seed` and the first draw (``init_by_array``)."""
_WORDS: Final = 624
_OFFSET: Final = 397
_TOP_BIT: Final = 0x80000000
_MASK: Final = 0xFFFFFFFF
_MOST_BLOCKS: Final = 100
"""A seed is found after up to about 30,000 calls of `random.random`."""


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
    random.seed(derived_seed(state, branch, 16 if follows_from_seed(state) else 4 * len(state[1])))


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


# Tell from a state of Python's random generator whether it was given a seed. `random.seed` repeats its
# argument until it fills the state, whereas an unseeded generator is filled with entropy. Both the filling
# and the later steps can be reversed. The constants are those of ``init_by_array`` and ``genrand_uint32`` in
# CPython's ``Modules/_randommodule.c``.


@functools.lru_cache(maxsize=1)
def follows_from_seed(state: tuple[Any, ...]) -> bool:
    """Return whether a result of `random.getstate` comes from a recent seed."""
    _, (*block, _), _ = state
    for _ in range(_MOST_BLOCKS):
        if _has_repeated_key(block):
            return True
        if block[0] == _TOP_BIT:  # nothing has been drawn yet
            return False
        block = _previous(block)
    return False


def _mixed(word: int, factor: int) -> int:
    return (word ^ word >> 30) * factor & _MASK


@functools.cache
def _before_seeding() -> list[int]:
    block = [19650218]
    for index in range(1, _WORDS):
        block.append((_mixed(block[-1], 1812433253) + index) & _MASK)
    return block


def _has_repeated_key(block: Sequence[int]) -> bool:
    """Undo both passes of the seeding. The first four words come out wrong, which does not matter."""
    blank = _before_seeding()
    keyed = [((block[n] + n) & _MASK) ^ _mixed(block[n - 1], 1566083941) for n in range(_WORDS)]
    key = {(keyed[n] - (blank[n] ^ _mixed(keyed[n - 1], 1664525))) & _MASK for n in range(_WORDS)}
    return len(key) < _WORDS // 2


def _previous(block: Sequence[int]) -> list[int]:
    words = [0] * _WORDS + list(block)

    def source_of(index: int) -> int:
        """Return the top bit of a word, with the other bits of the next word."""
        twisted = words[index + _WORDS] ^ words[index + _OFFSET]
        return (twisted ^ 0x9908B0DF) << 1 | 1 if twisted & _TOP_BIT else twisted << 1

    for index in reversed(range(_WORDS)):
        words[index] = source_of(index) & _TOP_BIT | source_of(index - 1) & ~_TOP_BIT
    return words[:_WORDS]

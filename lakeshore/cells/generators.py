"""Read and set the global random generators of `random` and of libraries, and detect seeding."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import tolerating

_WORDS: Final = 624
_OFFSET: Final = 397
_TOP_BIT: Final = 0x80000000
"""Also the first word of the Mersenne Twister between `random.seed` and the first draw."""
_MASK: Final = 0xFFFFFFFF
_LANE: Final = 64
_LANES: Final = struct.Struct(f"<{_WORDS}Q")
_ONES: Final = ((1 << _LANE * _WORDS) - 1) // ((1 << _LANE) - 1)
_MASKS: Final = _MASK * _ONES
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
    return bool(words[0] == _TOP_BIT)


# Tell from a state of Python's random generator whether it was given a seed. `random.seed` repeats its
# argument until it fills the state, whereas an unseeded generator is filled with entropy. Both the filling
# and the later steps can be reversed. The constants are those of ``init_by_array`` and ``genrand_uint32`` in
# CPython's ``Modules/_randommodule.c``. Each job of a sweep asks this, so a block is one integer with a lane
# for each word, and one operation handles all words.


@functools.lru_cache(maxsize=1)
def follows_from_seed(state: tuple[Any, ...]) -> bool:
    """Return whether a result of `random.getstate` comes from a recent seed."""
    _, (*words, _), _ = state
    block = _as_block(words)
    for _ in range(_MOST_BLOCKS):
        if _has_repeated_key(block):
            return True
        if block & _MASK == _TOP_BIT:  # nothing has been drawn yet
            return False
        block = _previous(block)
    return False


def _as_block(words: Iterable[int]) -> int:
    return int.from_bytes(_LANES.pack(*words), "little")


def _mixed(block: int, factor: int) -> int:
    return (block ^ block >> 30 & _MASKS) * factor & _MASKS


@functools.cache
def _before_seeding() -> tuple[int, int]:
    """Return the block that seeding starts from, and the block of the indexes."""
    words = [19650218]
    for index in range(1, _WORDS):
        words.append((_mixed(words[-1], 1812433253) + index) & _MASK)
    return _as_block(words), _as_block(range(_WORDS))


def _has_repeated_key(block: int) -> bool:
    """Undo both passes of the seeding. The first four words come out wrong, which does not matter."""
    blank, indexes = _before_seeding()
    keyed = (block + indexes) & _MASKS ^ _mixed(block << _LANE, 1566083941)
    key = (keyed + (_ONES << 32) - (blank ^ _mixed(keyed << _LANE, 1664525))) & _MASKS  # no lane borrows
    return len(set(_LANES.unpack(key.to_bytes(_LANES.size, "little")))) < _WORDS // 2


def _previous(block: int) -> int:
    def sources(both: int, shift: int) -> int:
        """Return the top bit of each word, with the other bits of the next word."""
        twisted = both >> _LANE * (_WORDS + shift) ^ both >> _LANE * (_OFFSET + shift)
        is_odd = twisted >> 31 & _ONES
        return (twisted ^ is_odd * 0x9908B0DF) << 1 | is_odd

    previous, tops = 0, _ONES << 31
    for _ in range(2):  # the first words follow from the last ones, which the first pass finds
        both = block << _LANE * _WORDS | previous
        previous = sources(both, 0) & tops | sources(both, -1) & (_MASKS ^ tops)
    return previous

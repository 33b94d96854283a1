"""The configuration of polars, and the state of its global random generator."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.base.patching import Patches
from lakeshore.cells.settings.base import RECORDERS, SETTINGS, Setting

_MOST_DRAWS: Final = 20_000
"""Finding a position this far from the seed takes about a second."""
_SAMPLE: Final = 20
"""Two shuffles of this many items are practically never equal by chance."""


def _get_config(polars: Any) -> tuple[str, bool]:
    """Return the options of `polars.Config`, and whether the global string cache is on."""
    # Since polars 1.41 there is no string cache, and its functions only give a warning.
    is_on = getattr(polars, "using_string_cache", None)
    has_cache = is_on is not None and not hasattr(is_on, "__deprecated__") and is_on()
    return polars.Config.save(), has_cache


def _put_config(polars: Any, value: tuple[str, bool]) -> None:
    """Apply the result of `_get_config`."""
    options, has_cache = value
    _, had_cache = _get_config(polars)
    polars.Config.load(options)  # polars does not notice by itself that its environment variables are new
    if has_cache and not had_cache:
        polars.enable_string_cache()
    elif had_cache and not has_cache:
        polars.disable_string_cache()


@dataclass(slots=True)
class _Generator:
    """The last seed of this process. polars can neither tell its seed nor return its generator's state."""

    seed: int | None = None


_generator: Final = _Generator()


def _remember_seeds(patches: Patches, polars: Any) -> None:
    """Patch the compiled function that `polars.set_random_seed` calls, since that has many aliases."""
    extension = libraries.loaded("polars._plr") or libraries.loaded("polars.polars")
    patches.add(lambda: extension, "set_random_seed", _remembering)


def _remembering(set_random_seed: Callable[[int], None]) -> Callable[[int], None]:
    @functools.wraps(set_random_seed)
    def remembering(seed: int) -> None:
        set_random_seed(seed)
        _generator.seed = seed

    return remembering


def _get_generator(polars: Any) -> tuple[int, int | None] | None:
    """Return the seed and the number of draws since then (None if too many), or None without a seed.

    Each random operation takes one number from the generator. The position is therefore found by drawing
    once more, and then searching for that draw from the seed on.
    """
    seed = _generator.seed
    if seed is None:
        return None
    shuffle = polars.Series(range(_SAMPLE)).shuffle
    following = shuffle().to_list()
    polars.set_random_seed(seed)
    for n_draws in range(_MOST_DRAWS):
        if shuffle().to_list() == following:
            _put_generator(polars, (seed, n_draws))
            return seed, n_draws
    return seed, None


def _put_generator(polars: Any, value: tuple[int, int | None] | None) -> None:
    """Apply the result of `_get_generator`."""
    if value is None:
        return
    seed, n_draws = value
    if n_draws is None:
        raise ValueError(f"it was used over {_MOST_DRAWS} times. Call `polars.set_random_seed` again")
    polars.set_random_seed(seed)
    _generator.seed = seed
    shuffle = polars.Series(range(_SAMPLE)).shuffle
    for _ in range(n_draws):
        shuffle()


RECORDERS.add("polars", _remember_seeds)
SETTINGS.add("polars", Setting("polars settings", _get_config, _put_config, is_early=True))
SETTINGS.add("polars", Setting("polars generator", _get_generator, _put_generator))

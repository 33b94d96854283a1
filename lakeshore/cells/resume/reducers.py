"""`Reducers`: choose how each iterator, and each live object of a library, is saved."""

from __future__ import annotations

import contextlib
from types import GeneratorType
from typing import Any, Final

from lakeshore.base.integrations.imports import patched
from lakeshore.cells.resume.aspects import Aspect, Rebuild
from lakeshore.cells.resume.features import PATCHES, REDUCERS, Reducer
from lakeshore.cells.resume.iterators import containers, frames, wrappers
from lakeshore.cells.resume.obstacles import Obstacle

_BY_TYPE: Final[dict[type, Reducer]] = {**containers.REDUCERS, **wrappers.REDUCERS}


class Reducers(Aspect):
    """Saves the objects that pickles refuse or get wrong, wherever the cell keeps them."""

    def watching(self) -> contextlib.AbstractContextManager[None]:
        """Let the integrations record what cannot be read later."""
        return patched(PATCHES)

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to rebuild an object."""
        kind = type(obj)
        if kind is GeneratorType:
            return frames.reduce_generator(obj, self.session.namespace)
        if kind.__name__ == "generator":  # Cython has its own type
            raise Obstacle(
                f"the generator `{obj.__qualname__}` is compiled, and cannot be saved. Put its items in a "
                "`list(...)`"
            )
        reduce = _BY_TYPE.get(kind) or REDUCERS.for_class(kind)
        return None if reduce is None else reduce(obj)

    def restore(self, objects: None) -> None:
        """Free what loading has needed."""
        containers.forget_listings()

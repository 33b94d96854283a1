"""`Iterators`: the aspect that chooses how each iterator is saved."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from types import GeneratorType
from typing import Any, Final

from lakeshore.analysis.modules import loaded_class
from lakeshore.cells.resume.aspects import Aspect, Rebuild
from lakeshore.cells.resume.iterators import bars, containers, counted, frames, loaders, structs, wrappers
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.integrations import libraries
from lakeshore.integrations.imports import patched
from lakeshore.patching import Patches

_BY_TYPE: Final[dict[type, Callable[[Any], Rebuild | None]]] = {
    **containers.REDUCERS,
    **structs.REDUCERS,
    **wrappers.REDUCERS,
}


class Iterators(Aspect):
    """Saves the iterators that pickles refuse or get wrong, wherever the cell keeps them."""

    _has_unrecorded_workers = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Record what cannot be read later: the work of loaders' workers, and positions in Arrow data."""
        try:
            with patched(
                {loaders.MODULE: loaders.patch},
                dict.fromkeys(
                    counted.actions(Patches()),
                    lambda patches, module: counted.actions(patches)[module.__name__](module),
                ),
            ):
                yield
        finally:
            loaders.forget()

    def objects(self) -> list[tuple[Any, Any]]:
        """Return the loaders that have persistent workers, with their iterators."""
        self._has_unrecorded_workers = False
        return loaders.persistent_iterators()

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to rebuild an iterator or a progress bar."""
        kind = type(obj)
        if kind in _BY_TYPE:
            return _BY_TYPE[kind](obj)
        if kind is GeneratorType:
            return frames.reduce_generator(obj, self.session.namespace)
        if kind.__name__ == "generator":  # Cython has its own type
            raise Obstacle(
                f"the generator `{obj.__qualname__}` is compiled, and cannot be saved. Put its items in a "
                "`list(...)`"
            )
        if libraries.is_active_bar(obj):
            return bars.reduce_bar(obj)
        if kind is loaded_class(loaders.MODULE, "_SingleProcessDataLoaderIter"):
            return loaders.reduce_without_workers(obj)
        if kind is loaded_class(loaders.MODULE, "_MultiProcessingDataLoaderIter"):
            return loaders.reduce_with_workers(obj)
        if libraries.is_instance(obj, loaders.MODULE, "DataLoader") and loaders.has_unrecorded_workers(obj):
            self._has_unrecorded_workers = True
        return None

    def facts(self) -> bool:
        """Return whether the variables have persistent workers whose state cannot be restored."""
        return self._has_unrecorded_workers

    def prepare(self, facts: bool) -> None:
        """Warn of such workers."""
        if facts:
            self.session.note(loaders.RESTARTED)

    def restore(self, objects: list[tuple[Any, Any]]) -> None:
        """Start the workers of data loaders."""
        containers.forget_listings()
        loaders.start_workers(objects, self.session.note)

"""`KerasObjects`: save the objects of Keras 3 and its global state."""

from __future__ import annotations

import importlib
import sys
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.aspects import LIBRARY_ASPECTS, Aspect, Session
from lakeshore.cells.resume.frameworks.aspect import add_training
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.integrations.keras.attributes import reduce_for_snapshot, uses_tensorflow
from lakeshore.integrations.keras.parts import SAVEABLE, is_exact
from lakeshore.integrations.keras.training import KerasTraining

_GLOBAL_STATE: Final = "keras.src.backend.common.global_state"
_GLOBALS: Final = ("global_seed_generator", "global_random_seed", "object_name_uids", "dtype_policy")


class KerasObjects(Aspect):
    """The objects of Keras. Its fact is whether the snapshot has one as a saved file."""

    SUBJECT = "the global state of Keras"

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._is_loaded = False
        self._files: set[int] = set()

    def objects(self) -> dict[str, Any]:
        """Return the global seed, the counters of automatic names, and the default dtype policy."""
        self._files.clear()
        self._is_loaded = libraries.loaded("keras") is not None and SAVEABLE in sys.modules
        if not self._is_loaded:
            return {}
        attributes = vars(sys.modules[_GLOBAL_STATE].GLOBAL_STATE_TRACKER)
        return {name: attributes[name] for name in _GLOBALS if name in attributes}

    def restore(self, objects: dict[str, Any]) -> None:
        """Set the global state."""
        for name, value in objects.items():
            importlib.import_module(_GLOBAL_STATE).set_global_attribute(name, value)

    def reduce(self, obj: Any) -> Reduction | None:
        """Reduce a model that would be a saved file. All attempts have the same version and backend."""
        if not self._is_loaded or not libraries.is_instance(obj, SAVEABLE, "KerasSaveable") or is_exact(obj):
            return None
        if uses_tensorflow():
            self._check_is_alone(obj)
            return None
        return reduce_for_snapshot(obj)

    def _check_is_alone(self, obj: object) -> None:
        self._files.add(id(obj))
        if len(self._files) > 1:
            raise Obstacle(
                "with TensorFlow, Keras saves each model, layer and optimizer as a separate file, so they "
                "would stop sharing their weights. Keep only the model in a variable"
            )

    def facts(self) -> bool:
        """Return whether an object was pickled as a saved file."""
        return bool(self._files)

    def prepare(self, facts: bool) -> None:
        """Say what a saved file lacks."""
        if facts:
            self.session.note(
                "a Keras model was restored from a saved file, so it has lost any attribute that is "
                "neither a weight nor in its configuration"
            )


LIBRARY_ASPECTS.add("keras", KerasObjects)
add_training("keras.src.models.model", KerasTraining)

"""Save Pyro's parameter store with the variables, since modules and optimizers share its tensors."""

from __future__ import annotations

import importlib
from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.aspects import LIBRARY_ASPECTS, Aspect, Rebuild
from lakeshore.integrations.pyro.settings import PRIMITIVES


def _store() -> Any:
    return importlib.import_module(PRIMITIVES).get_param_store()


class PyroParameters(Aspect):
    """The global parameter store. Without it, a resumed model would start from its initial parameters."""

    SUBJECT = "the parameters of Pyro"

    def objects(self) -> dict[str, Any] | None:
        """Return the store's own tensors and their constraints."""
        if libraries.loaded(PRIMITIVES) is None:
            return None
        # `get_state` would remove an attribute of each tensor, which the cell may still need.
        return dict(vars(_store()))

    def reduce(self, obj: Any) -> Rebuild | None:
        """Let a variable that refers to the store refer to that of the resuming process."""
        if libraries.is_instance(obj, "pyro.params.param_store", "ParamStoreDict") and obj is _store():
            return Rebuild(importlib.import_module(PRIMITIVES).get_param_store, ())
        return None

    def restore(self, objects: dict[str, Any] | None) -> None:
        """Replace the contents of the store."""
        if objects is not None:
            vars(_store()).update(objects)


LIBRARY_ASPECTS.add("pyro", PyroParameters)

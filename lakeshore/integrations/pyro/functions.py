"""Pickle an automatic guide with its model. The guide's own pickle removes that model from the original."""

from typing import Any, Final

from lakeshore.functions.completions import COMPLETIONS
from lakeshore.functions.project.fingerprints import CHANGED_BY_PICKLING

GUIDE: Final = "pyro.infer.autoguide.guides:AutoGuide"


def reduce_guide(guide: Any) -> Any:
    """Return the pickle of a shallow copy, with the model that this pickle lacks."""
    twin = object.__new__(type(guide))
    vars(twin).update(vars(guide))
    make, arguments, state, *rest = twin.__reduce_ex__(5)
    if type(state) is dict and "_model" in state:
        state = state | {"_model": vars(guide)["_model"]}
    return make, arguments, state, *rest


COMPLETIONS.add(GUIDE, lambda guide, _: reduce_guide(guide))
CHANGED_BY_PICKLING.add(GUIDE, value=True)

"""The whole binary form of molecules and reactions, and the classes that can be made from it.

``SetDefaultPickleProperties`` is avoided, since it would also change the user's own pickles.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from lakeshore.base.integrations.registry import package_of

CLASSES: Final = ("rdkit.Chem.rdchem:Mol", "rdkit.Chem.rdChemReactions:ChemicalReaction")
_NATIVE: Final = ("rdkit.Chem.rdchem", "rdkit.Chem.rdChemReactions")
_HOOKS: Final = frozenset({"__reduce_ex__", "__reduce__", "__getinitargs__", "__getstate__", "__setstate__"})


def whole_binary(obj: Any) -> bytes:
    """Return the binary form with all properties and exact coordinates."""
    options = sys.modules["rdkit.Chem.rdchem"].PropertyPickleOptions
    return bytes(obj.ToBinary(options.AllProps | options.CoordsAsDouble))


def native_base(kind: type) -> Any:
    """Return the nearest class whose constructor takes a binary form."""
    return next(each for each in kind.__mro__ if each.__module__ in _NATIVE)


def has_own_pickle(kind: type) -> bool:
    """Return whether a subclass from outside RDKit decides how it is pickled."""
    subclasses = kind.__mro__[: kind.__mro__.index(native_base(kind))]
    return any(package_of(each.__module__) != "rdkit" and _HOOKS & vars(each).keys() for each in subclasses)

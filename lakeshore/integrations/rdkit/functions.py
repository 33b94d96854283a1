"""Pickle molecules and reactions with all properties and exact coordinates."""

from __future__ import annotations

import copyreg
from typing import Any, Final

from lakeshore.cells.rebuild import set_dict
from lakeshore.functions.attributes import picklable
from lakeshore.functions.completions import COMPLETIONS, Sender
from lakeshore.integrations.rdkit.binaries import CLASSES, has_own_pickle, native_base, whole_binary

_FROM_BASE: Final = copyreg._reconstructor  # type: ignore[attr-defined]


def _reduce(obj: Any, sender: Sender) -> tuple[Any, ...] | None:
    kind = type(obj)
    base = native_base(kind)
    attributes = dict(getattr(obj, "__dict__", {}))
    if kind is base and not attributes:
        return kind, (whole_binary(obj),)
    if has_own_pickle(kind):
        return _with_whole_binary(obj)
    if kind is not base:  # `PropertyMol` pickles no attributes, so they must not make its pickle fail
        attributes = picklable(obj, attributes, sender)
    # The constructor of a subclass may take other arguments.
    return _FROM_BASE, (kind, base, whole_binary(obj)), attributes, None, None, set_dict


def _with_whole_binary(obj: Any) -> tuple[Any, ...] | None:
    """Return an object's own reduction, in which the whole binary form replaces the default one."""
    reduced = obj.__reduce_ex__(5)
    if isinstance(reduced, str):
        return None
    make, arguments, *rest = reduced
    default = obj.ToBinary()
    whole = (whole_binary(obj) if type(each) is bytes and each == default else each for each in arguments)
    return make, tuple(whole), *rest


def _check_bundle(bundle: Any, sender: Sender) -> None:
    molecules = map(bundle.GetMol, range(bundle.Size()))
    if any(each.HasProp("_Name") or len(each.GetPropNames()) for each in molecules):
        sender.leave("a property of a molecule in a MolBundle")


COMPLETIONS.add("rdkit.Chem.rdchem:MolBundle", _check_bundle)
for _target in CLASSES:
    COMPLETIONS.add(_target, _reduce)

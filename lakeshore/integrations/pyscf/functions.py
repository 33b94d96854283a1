"""Keep the integrals of a custom Hamiltonian. Those of a molecule are a cache, which may be very large."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.additions import with_attributes
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.functions.completions import COMPLETIONS, Sender


def _reduce(method: Any, sender: Sender) -> Reduction | None:
    integrals = vars(method).get("_eri")
    if integrals is None or sender.keeps_structures:
        return None
    is_custom = "get_hcore" in vars(method) or method.mol.incore_anyway or not method.mol.natm
    return with_attributes(method, {"_eri": integrals}) if is_custom else None


COMPLETIONS.add("pyscf.scf.hf:SCF", _reduce)

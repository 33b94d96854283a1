"""Keep `backward` from silently giving its gradients to the tensors that an undo has replaced.

No save has an autograd graph, but most graphs are never used, so an undo neither refuses nor warns for them.
Only a later `backward` fails: at a restored tensor that lacks its graph, or at a replaced one.
"""

from __future__ import annotations

from collections.abc import Collection

from lakeshore.kernel.saving.attempt import keeping_random_states, silenced, transient_pass
from lakeshore.kernel.saving.head import Head
from lakeshore.kernel.saving.image import GRAPH, Image
from lakeshore.kernel.undo.features import GUARDS, Revoke
from lakeshore.wire.parcel_records import Kind


def missing_without_graphs(head: Head) -> dict[str, str]:
    """Return what a save lacks, apart from autograd graphs."""
    return {subject: why for subject, why in head.save.missing.items() if not subject.startswith(GRAPH)}


def guard(image: Image, present: Head | None, replaced: Collection[str]) -> list[Revoke]:
    """Make the existing graphs fail at the tensors of some values. Return the functions that revoke this."""
    if present is None or not replaced or missing_without_graphs(present) == present.save.missing:
        return []
    with transient_pass(), silenced(), keeping_random_states():
        packer = image.pack(image.aspects, {}).packer
        names = {name for name in packer.probes if Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name)}
        kept = {id(obj) for name in names.difference(replaced) for obj in packer.objects_of(name)}
        leaving = (obj for name in names.intersection(replaced) for obj in packer.objects_of(name))
        objects = [obj for obj in leaving if id(obj) not in kept]
    return [revoke for guard_tensors in GUARDS.active() for revoke in guard_tensors(objects)]

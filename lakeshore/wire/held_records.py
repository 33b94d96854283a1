"""The description of a held group: variables that a cell's job did not return to the notebook.

A group is a change that nobody has applied yet. Its parcel has the variables and the updates of the group,
and refers by number to its *base*: objects that the notebook has. The kernel applies the parcel when a plain
cell needs it, and a later job applies it to its own copy of the base. A job that changes a group stores a new
version, which has the earlier changes too. So no version depends on another.
"""

from __future__ import annotations

from typing import NotRequired, TypedDict


class HeldVariable(TypedDict):
    """A variable of a group.

    Attributes
    ----------
    cell : int
        The number of the cell that assigned it.
    why_not_stored : str or None
        If it exists only in the worker's process, the reason.
    """

    description: str
    cell: int
    why_not_stored: str | None


class HeldCode(TypedDict):
    """What the code in a group needs, which the kernel cannot see.

    Attributes
    ----------
    reads, texts : list of str
        The globals that the notebook's functions in the group read, and their string literals.
    reads_any : bool
        Whether one of them may read globals that it does not name.
    own_modules, used : list of str
        The user's modules that the group refers to, and all modules that it refers to.
    """

    reads: list[str]
    texts: list[str]
    reads_any: bool
    own_modules: list[str]
    used: list[str]


class HeldGroup(TypedDict):
    """Variables that share objects, and that are large or cannot be stored.

    Attributes
    ----------
    version : str
        A unique name: the id of the job that last changed the group, and a number.
    cell : int
        The number of that job's cell.
    base : list of int
        The numbers of the base in the table of the job whose ending or request has this description.
    outdated : list of int
        The indexes in `base` of the objects that the parcel updates.
    rebuilt : list of int
        The indexes of the changed objects whose form has changed too.
    unkept, lost : list of int
        The indexes of changed objects without an update: because of ``--keep``, and because they cannot be
        pickled.
    changed_names : list of str
        The variables that have those objects.
    index : str or None
        The content that lists the parcel's records and parts, or None if nothing of the group is stored.
    contents : list of str
        All content of the parcel.
    has_graph, has_leaves : bool
        Whether the group has tensors with an autograd graph, and tensors that such a graph may lead to.
    why_unkept : str
        The reason for `unkept`, if it is not ``--keep``.
    counts_by_content : bool
        See `identity_of`. Earlier releases omit it, because their jobs know each group by its version.
    is_sliced : bool
        Whether the job has only reserved the numbers of most objects. See `lakeshore.cells.bulks.slices`.
    why_unloadable, absorbed
        Only in a group that the kernel has made of results which it could not load: the error, and the
        versions of the job's groups that have joined it. See `lakeshore.cell_jobs.held.unloadable`.
    """

    version: str
    cell: int
    variables: dict[str, HeldVariable]
    base: list[int]
    outdated: list[int]
    rebuilt: list[int]
    unkept: list[int]
    lost: list[int]
    changed_names: list[str]
    index: str | None
    contents: list[str]
    size_bytes: int
    code: HeldCode
    has_graph: bool
    has_leaves: bool
    why_unkept: NotRequired[str]
    counts_by_content: NotRequired[bool]
    is_sliced: NotRequired[bool]
    why_unloadable: NotRequired[str]
    absorbed: NotRequired[list[str]]


def identity_of(group: HeldGroup) -> str:
    """Return a name that two groups share only if their stored variables are equal, given equal bases."""
    changes_base = group["outdated"] or group["unkept"] or group["lost"]
    if group["index"] is None or changes_base or not group.get("counts_by_content"):
        return group["version"]
    return group["index"]


def unloadable_version(job: str) -> str:
    """Return the version of the group that the kernel makes. A job numbers its own groups from 1."""
    return f"{job}.0"


def gone_message(group: HeldGroup, names: list[str]) -> str:
    """Explain that the first of these variables of a group is gone, or else the changes to its base."""
    ended = "The worker's process that had it has ended, or no longer matches the notebook's variables"
    if names:
        variable = group["variables"][names[0]]
        return (
            f"`{names[0]}` no longer exists. It was not stored, because {variable['why_not_stored']}. "
            f"{ended}. Run cell {variable['cell']} again, which creates it."
        )
    what = " and ".join(f"`{name}`" for name in group["changed_names"]) or "an object"
    why = group.get("why_unkept", "--keep excluded it") if group["unkept"] else "it cannot be pickled"
    return (
        f"the change that cell {group['cell']} made to {what} no longer exists. It was not stored, because "
        f"{why}. {ended}. Create {what} again, and then run the cells that change it."
    )

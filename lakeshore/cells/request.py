"""The description of a cell that a kernel stores with its job, as the argument `cell` of `run_cell`.

Jobs stay in a store across upgrades, so the values are plain dicts and lists, and a stored one may lack a
later field. A named tuple is stored as a list, since the wire format keeps tuples distinct.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, NotRequired, TypedDict, cast

from lakeshore import wire
from lakeshore.cells.resident.request import Residency
from lakeshore.wire.parcel_records import StoredRecords

if TYPE_CHECKING:
    from lakeshore.shipping.shipment import SentFiles

FORMAT: Final = 2
"""The version of the data format that a kernel and a cell's job exchange."""
HELD_FORMAT: Final = 3
"""The version if the data has held groups."""
REPLAY_FORMAT: Final = 4
"""The version if the cell has a `Replay`."""
FORMATS: Final = (FORMAT, HELD_FORMAT, REPLAY_FORMAT)


class CellSource(NamedTuple):
    """The text of a cell that defines a function, and its number in the notebook if that is known."""

    number: int | None
    text: str


class GeneratorIdentity(NamedTuple):
    """The digest of a random generator's state, and whether the generator was seeded."""

    digest: bytes
    is_seeded: bool


class VariableIdentity(TypedDict):
    """The digests of a value.

    Attributes
    ----------
    held : bytes
        If its value is that of held groups, whether fetched or not, a digest of their contents or versions.
    """

    content: bytes
    held: NotRequired[bytes]


class CellIdentity(TypedDict):
    """The inputs of a cell as `cell_jobs.reuse` compares them. The worker only reads the modules' names.

    Attributes
    ----------
    variables : dict
        The variables and the user's modules that are sent, by their names in the parcel.
    environment : dict
        The values of environment variables. A possible credential has a digest instead.
    modules, versions : dict
        The digest of the source of each of the user's modules, and the version of each imported package.
    used_modules : dict
        For each module that the cell's code leads to, a digest of its source without comments.
    other_modules : dict
        A digest of the source and the state of each other one. It counts if the job reports that it used it.
    set_ups : dict
        For each other one, the digest of the code by which its import may set up a library.
    editable : dict
        A digest of each module of an editable package, and of each editable library, that the code leads to.
        Old kernels omit it.
    settings : dict
        The digest of each library setting that counts as an input.
    generators : dict
        A `GeneratorIdentity` for each library.
    references : dict
        `Packer.references`. It tells ``rows[0]`` from ``rows[1]`` if they are equal. Old kernels omit it.
    shipment : dict
        The files that are sent to the host of an agent.
    """

    variables: dict[str, VariableIdentity]
    environment: dict[str, str | bytes | None]
    modules: dict[str, bytes]
    used_modules: NotRequired[dict[str, bytes]]
    other_modules: NotRequired[dict[str, bytes]]
    set_ups: NotRequired[dict[str, bytes]]
    editable: NotRequired[dict[str, bytes]]
    versions: dict[str, str]
    settings: dict[str, bytes]
    generators: dict[str, list[Any]]
    references: NotRequired[dict[str, bytes]]
    shipment: NotRequired[SentFiles]


class Snapshots(TypedDict):
    """How a cell's job takes snapshots.

    Attributes
    ----------
    every : float or None
        The kernel's LAKESHORE_SNAPSHOT_EVERY, in seconds. None leaves the interval to the worker.
    """

    every: float | None


class Lookups(TypedDict):
    """The variables whose lookups a job records. See `lakeshore.cells.lookups`.

    Attributes
    ----------
    spare : list of str
        Those that are sent only because the cell may look them up by name.
    unsent : list of str
        Those that the notebook has and the job lacks.
    are_likely : bool
        Whether anything suggests that the cell looks up names.
    """

    spare: list[str]
    unsent: list[str]
    are_likely: bool


class Repeated(TypedDict):
    """An earlier statement that a job of a sweep runs before its cell.

    Attributes
    ----------
    code, file, count, title
        Its source at its original line, a file name for that, its cell's number, and its name in messages.
    states : dict
        The pickles of the generators and settings to apply before it, by their labels.
    unused : list of str
        The labels of the generators from which it must not draw.
    only_makes_folders : bool
        Whether it creates a directory, which its run in the notebook may have left behind.
    drawn, earlier_imports : list of str
        For an import, the labels of the seeded generators from which it drew, and the imports above it.
    """

    code: str
    file: str
    count: int
    title: str
    states: dict[str, bytes]
    unused: list[str]
    only_makes_folders: bool
    drawn: NotRequired[list[str]]
    earlier_imports: NotRequired[list[str]]


class Replay(TypedDict):
    """All that a job of a sweep runs before its cell. Only stored jobs of 0.6.0 and earlier have it.

    Attributes
    ----------
    states : dict
        The generators and settings to apply after the statements.
    rebuilt : list of str
        The variables that the statements create, and that are therefore not sent.
    temporary : list of str
        The variables to which they only give a former value, which must not reach the notebook.
    digest : bytes
        A digest of the statements and of the seeded states.
    """

    statements: list[Repeated]
    states: dict[str, bytes]
    rebuilt: list[str]
    temporary: list[str]
    repeats_effects: bool
    digest: bytes


class Cell(TypedDict):
    """A cell with everything that it needs on a worker, apart from the bytes of its parcel.

    Attributes
    ----------
    records : list
        The index of the parcel.
    required : list of str
        The variables without which the cell must not start.
    firm : list of str
        The values that the cell needs, as opposed to those that it only may read.
    assigned_here : dict
        The variables among those that plain cells have assigned, and whether each may depend on the presence
        of a GPU. Earlier releases omit it.
    deletes : list of str
        The variables that it only deletes. They are not sent, but must exist.
    sources : dict
        A `CellSource` by file name, for tracebacks and `inspect`. Other cells are only an `excerpt`.
    texts : list of str
        Strings in the cell and its variables, which may name files.
    own_files : list of str
        The prefixes of the paths of the plane's store, which may be in the project. Old kernels omit it.
    imports : list of str
        The modules that the notebook has imported.
    import_arguments : dict
        The result of `arguments.of_imports` for them. Earlier releases omit it.
    pending_imports : list of str
        The result of `lazy_imports.pending`, unless it is empty.
    modules : dict
        A `SentModule` for the user's modules. Beside the kernel, it only replaces a file that was edited.
    editable : dict
        The same for editable packages. Old kernels omit it.
    editable_libraries : dict
        The `version_of` each editable library that the cell uses. Old kernels omit it too.
    unsent_modules : list of str
        The modules that the cell does not seem to use, and whose changes are too large to send just in case.
    environment : dict
        The environment variables that the notebook has set, with None for those that it has removed.
    private : list of str
        The names of those that are not stored, because they may be credentials.
    machine : str or None
        The kernel's machine. None for a job on the host of an agent, even if that is the same machine.
    folder, path, python
        The kernel's working directory, `sys.path` and `sys.prefix`.
    prefixes : list of str
        The directories of the kernel's packages, which another interpreter must not import.
    code, file, count, flags
        The cell as Python source, and its file name, number and compiler flags in the kernel.
    is_quiet : bool
        Whether a semicolon hides its last value.
    own_imports : list of str
        The modules that the cell itself imports.
    may_retry : bool
        Whether another attempt may follow an error, and will need the credentials again.
    resident : Residency
        Its held groups and live objects. Old kernels omit it.
    snapshots : Snapshots
        The job takes no snapshots without it. Old kernels and ``--no-resume`` omit it.
    lookups : Lookups
        Old kernels omit it.
    """

    format: int
    records: StoredRecords
    required: list[str]
    firm: list[str]
    assigned_here: NotRequired[dict[str, bool]]
    deletes: list[str]
    sources: dict[str, list[Any]]
    texts: list[str]
    own_files: NotRequired[list[str]]
    imports: list[str]
    import_arguments: NotRequired[dict[str, list[str]]]
    pending_imports: NotRequired[list[str]]
    modules: dict[str, list[Any]]
    editable: NotRequired[dict[str, list[Any]]]
    editable_libraries: NotRequired[dict[str, bytes]]
    unsent_modules: NotRequired[list[str]]
    environment: dict[str, str | None]
    private: list[str]
    machine: str | None
    folder: str
    path: list[str]
    python: str
    prefixes: list[str]
    identity: CellIdentity
    code: str
    file: str
    count: int
    flags: int
    is_quiet: bool
    own_imports: list[str]
    may_retry: bool
    resident: NotRequired[Residency]
    snapshots: NotRequired[Snapshots]
    lookups: NotRequired[Lookups]
    replay: NotRequired[Replay]


def cell_of(envelope: wire.Envelope) -> Cell | None:
    """Return the description of the cell in a ``%%lakeshore run`` job, or None for any other job."""
    if "process" not in envelope.cfg:
        return None
    cell = wire.unpack(envelope.kwargs).get("cell")
    if not isinstance(cell, dict) or cell.get("format") not in FORMATS:
        return None
    return cast("Cell", cell)


def sources_of(cell: Cell) -> dict[str, CellSource]:
    """Return the cell itself and the cells that define its functions, by file name."""
    return {file: CellSource(*fields) for file, fields in cell["sources"].items()}

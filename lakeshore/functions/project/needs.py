"""What the pickles of a call need from the user's project, before it is put into an envelope."""

from __future__ import annotations

from dataclasses import dataclass, field

from lakeshore.functions.project.record import NO_BUNDLE, Bundle, Project


@dataclass(slots=True)
class Needs:
    """The parts of a `Project` that follow from a pickle.

    Attributes
    ----------
    fields : Project
        Those that are stored as they are.
    strings : set of str
        The strings in the call that may be names.
    is_lasting : bool
        Whether the needs stay the same for as long as the pickled functions and their globals do.
    has_path : bool
        Whether the job needs the loader at all.
    imports : set of str
        What the import statements in the pickled code may import.
    steers_imports : bool
        Whether that code may change how a library is imported.
    may_seed : bool
        Whether it may give a random generator a seed or a state.
    may_keep : bool
        Whether it may call `run.once`.
    """

    fields: Project = field(default_factory=Project)
    bundle: Bundle = NO_BUNDLE
    spares: dict[str, bytes] = field(default_factory=dict)
    strings: set[str] = field(default_factory=set)
    is_lasting: bool = True
    has_path: bool = True
    imports: set[str] = field(default_factory=set)
    steers_imports: bool = False
    may_seed: bool = False
    may_keep: bool = False

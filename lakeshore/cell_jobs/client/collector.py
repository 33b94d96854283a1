"""Find the variables that a cell reads, directly or through the notebook's functions."""

from __future__ import annotations

import contextlib
import functools
import math
import re
import sys
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from itertools import islice
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final

from lakeshore.analysis import bytecode, dynamic, named_in_text
from lakeshore.analysis.lazy_imports import LAZY_MODULES
from lakeshore.analysis.module_source import modules_imported
from lakeshore.analysis.object_graph import is_text, reachable
from lakeshore.analysis.parsing import WORD, compile_source
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.analysis.search import Search
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.file_names import is_usable_path
from lakeshore.base.text import some
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.held.job_inputs import JobInputs, base_name
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import Group
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer
from lakeshore.cells.pickling.cached_results import refills
from lakeshore.cells.pickling.links import LINKING, Link, links_of
from lakeshore.cells.pickling.picklers import Probe, can_pickle
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import Cell, Lookups
from lakeshore.cells.resident.live_groups import tensors_among
from lakeshore.functions import windows
from lakeshore.functions.guessed import definition_has_credential
from lakeshore.functions.project.module_origins import Origin
from lakeshore.functions.self_checks import counts_references
from lakeshore.functions.source import written_annotations
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.shipping.named_paths import PathSearch
from lakeshore.wire.parcel_records import Kind

GUESSED_BYTES: Final = 32 * 1024 * 1024
"""The size limit for a variable that is sent although the cell does not name it, for example for `eval`."""
_UNUSED_MODULE_BYTES: Final = 1024 * 1024
"""The size limit for a changed module that is sent although the cell's code does not lead to it."""
_CREDENTIAL: Final = (
    "it may contain a credential, and the cell does not refer to it by name. To store it with the job, "
    "mention it in the cell"
)
_OF_IPYTHON: Final = frozenset({"open", "In", "Out", "_ih", "_oh", "_dh"})
_MOST_SEARCHED: Final = 200
"""The maximum number of objects per variable that are searched for a linked one."""
_MOST_OBJECTS: Final = 300
_MOST_CHARACTERS: Final = 50_000
"""How much of each variable is searched for strings. The rest of a large variable is taken for data."""
_MARKED: Final = re.compile(r"(?<![^\s(\[=<>,~&|*+-])@([^\W\d]\w*)")
"""A variable in a query of pandas, unlike the host in an address."""
_NOT_FOUND: Final = re.compile(r"not (found|defined|exist)|can't get attribute", re.IGNORECASE)
_WHOLE_WORD: Final = re.compile(r"(?<![\w./])[^\W\d]\w*(?![\w./])")


def _lack_of(names: Iterable[str], remedy: str) -> str:
    listed = some([f"`{name}`" for name in sorted(names)])
    return (
        f"the job does not get {listed}, which may contain a credential. To store one with the job, {remedy}"
    )


class Collector:
    """Collect the variables that a cell reads, following calls into the notebook's functions.

    Attributes
    ----------
    codes : set of CodeType
        The code of those functions.
    texts : set of str
        Their string literals.
    firm : set of str
        The variables that the cell needs. The others are reached only through names that it assigns itself,
        or that it may evaluate.
    reads_any : bool
        Whether the cell's result may depend on which variables exist.
    modules : set of str
        The user's modules that the cell's code and variables lead to.
    unavailable : dict
        For each variable that the cell may read but does not get, the reason.
    incomplete_modules : list of str
        The other modules that lack a changed credential. The job says so if it uses one of them.
    notes : list of str
        What the user must know even if the job succeeds.
    """

    def __init__(
        self, hidden: Mapping[str, Any], table: Table, job_inputs: JobInputs, origins: Mapping[str, Origin]
    ) -> None:
        self.job_inputs = job_inputs
        self.unavailable: dict[str, str] = {}
        self.packer = Packer(table, adopts=True)
        self.codes: set[CodeType] = set()
        self.texts: set[str] = set()
        self.modules: set[str] = set()
        self._origins = origins
        self._hidden = hidden  # the variables that IPython has defined
        self._table = table
        self._variables = variables_in(table.namespace)
        if self._variables.get("open") is hidden.get("open"):  # IPython's wrapper
            self._variables.pop("open", None)
        self._limits: dict[str, float] = {}
        self._reads_any = False
        self._own: set[str] = set()
        self._postponed: set[str] = set()
        self._groups: set[Group] = set()
        self._required: Collection[str] = ()
        self._has_graph = False
        self._withheld: set[str] = set()
        self._is_guessing = False
        self._credentials: set[str] = set()
        self.notes: list[str] = []
        self.incomplete_modules: list[str] = []
        self.firm: set[str] = set()
        self.reads_any = False

    def collect(self, code: Code, without: Collection[str], settings: Mapping[str, Any]) -> Lookups:
        """Add the settings and the variables for a cell, `without` some spare ones."""
        for name in code.replay["rebuilt"] if code.replay else ():
            self._variables.pop(name, None)
        guesses = Guesses(code, self._variables)
        self._required = code.reads.keys()
        for name, value in settings.items():
            self._add(name, value, loose=True)
        self._own = code.own
        for name in (*code.reads, LAZY_MODULES):
            self._want(name)
        self._want_named_modules(code)
        self._want_found(guesses, guesses.needed_tables, math.inf)
        self._want_cached_results()
        self.firm = {*self.packer.probes, *self.packer.refused, *self.job_inputs.claims}
        self._required = ()
        # What follows is sent in case the cell reads it.
        self._own = set()
        for name in sorted(self._postponed):
            self._want(name)
        lookups = self._want_spares(code, guesses, without)
        if self._has_graph and self.job_inputs.may_have_graph():
            # `loss.backward()` changes parameters that the cell does not name, if the worker has the graph.
            for name, value in self._variables.items():
                is_wanted = name in self.packer.probes or name in self.job_inputs.claims
                is_internal = name.startswith("_") or name in _OF_IPYTHON
                if not (is_wanted or is_internal) and self.job_inputs.has_leaves(name, value):
                    self._want(name)
        self._want_linked()
        self._want_named_modules(code)
        self._want_changed_modules()
        self._note_withheld_changes()
        unsent = self._variables.keys() - self._sent() - code.own - code.deletes - self._hidden.keys()
        self.unavailable |= dict.fromkeys(self._credentials - self._sent(), _CREDENTIAL)
        lookups["unsent"] = sorted(unsent - {"_lakeshore"})
        return lookups

    def held_modules(self) -> list[Any]:
        """Return the user's modules that the held groups refer to."""
        names = {name for group in self._groups for name in group.description["code"]["own_modules"]}
        return [sys.modules[name] for name in sorted(names) if name in sys.modules]

    def _sent(self) -> set[str]:
        return self._variables.keys() & {*self.packer.probes, *self.job_inputs.claims}

    def _want_found(self, guesses: Guesses, find: Callable[[], set[str]], limit: float) -> None:
        """Add the variables that a method of `guesses` finds, until they lead to no further ones."""
        tried: set[str] = set()
        while True:
            guesses.add(self._sent(), self.codes, self.texts)
            new = (self._variables.keys() & find()) - tried
            if not new:
                return
            tried |= new
            for name in sorted(new):
                self._want(name, limit)

    def _want_spares(self, code: Code, guesses: Guesses, without: Collection[str]) -> Lookups:
        """Add the variables that the cell may look up by name. `Lookups.unsent` remains to be filled in."""

        def within_values() -> set[str]:
            ids = {key for probe in self.packer.probes.values() for key in probe.by_value}
            return guesses.named_among(ids) - code.own

        def guessed() -> set[str]:
            return guesses.evaluated() | guesses.definitions() | guesses.tables() | within_values()

        self._want_found(guesses, within_values, math.inf)
        certain = self._sent()
        self._withheld = set(without)
        self.reads_any = code.reads_any or guesses.reaches_namespace
        takes_all = self.reads_any or self._reads_any
        may_list = takes_all and (guesses.lists_namespace or (code.reads_any and code.has_magics))
        if takes_all:  # the variables that strings mention are needed, whatever their size
            for name in sorted({word for text in guesses.texts for word in WORD.findall(text)}):
                self._want(name)
        self._want_found(guesses, guesses.marked, GUESSED_BYTES)
        self._want_named_modules(code)
        self._table.guessed_modules = self._origins.keys() - self.modules
        self._is_guessing = True
        if takes_all:
            self._want_all()
        self._want_found(guesses, guessed, GUESSED_BYTES)
        self._is_guessing = False
        if may_list and self._credentials:  # the job cannot notice that they are missing from a listing
            self.notes.append(_lack_of(self._credentials, "mention it in the cell"))
        # The job cannot tell a lookup from an assignment, nor see what polars takes from a list of all names.
        spare = set() if may_list else self._sent() - certain - code.own - guesses.tables()
        is_refused = not self._variables.keys().isdisjoint(self.packer.refused)
        are_likely = bool(spare) or takes_all or guesses.has_queries or is_refused
        return Lookups(spare=sorted(spare), unsent=[], are_likely=are_likely)

    def _want_linked(self) -> None:
        """Add the variables that the cell can change through the values that it gets."""
        unsent = self._variables.keys() - self._sent() - self._hidden.keys() - _OF_IPYTHON
        candidates = {name: self._variables[name] for name in sorted(unsent)}
        others = {name: value for name, value in candidates.items() if type(value) is not Placeholder}
        for name in linked_variables(self.packer.probes.values(), others):
            is_part = LINKING.for_class(type(others[name])) is not None
            self._want(name, math.inf if is_part else GUESSED_BYTES)

    def _want_all(self) -> None:
        """Add all variables that are small."""
        hidden = self._hidden
        for name, value in self._variables.items():
            is_output = name.startswith("_") and name in hidden and hidden[name] is value
            if not is_output and name not in _OF_IPYTHON and not name.startswith("_lakeshore"):
                self._want(name, GUESSED_BYTES)

    def _want(self, name: str, limit: float = math.inf) -> None:
        if name in self._own:
            self._postponed.add(name)
            return
        if name not in self._variables or name in self.packer.probes or name in self._withheld:
            return
        if self._is_guessing and name in self._credentials:
            return
        if limit > self._limits.get(name, 0):  # a variable that was too large gets another try
            self._limits[name] = limit
            value = self._variables[name]
            if type(value) is Placeholder:
                self._want_held(name, value, limit)
            elif limit < math.inf and self.job_inputs.has_lost_changes(value):
                self.unavailable[name] = "an earlier job has changed it, and that change no longer exists"
            elif self._is_guessing and is_possible_credential(name, value):
                self._withhold(name)
            else:
                self._add(name, windows.as_imported(name, value, self._table.namespace), limit=limit)

    def _withhold(self, name: str) -> None:
        self._credentials.add(name)
        del self._limits[name]  # it is still added if it turns out to be needed

    def _has_new_credential(self, probe: Probe) -> bool:
        """Return whether a value has a definition with a credential, which no other value has."""
        others = [each for each in self.packer.probes.values() if each is not probe]
        definitions = (obj for key, (_, obj) in probe.seen.items() if key in probe.by_value)
        suspects = filter(definition_has_credential, definitions)
        return any(not any(id(each) in other.by_value for other in others) for each in suspects)

    def _want_held(self, name: str, placeholder: Placeholder, limit: float) -> None:
        if name in self.job_inputs.claims:
            return
        if claim_of(placeholder).group.description["size_bytes"] > limit:
            self.unavailable[name] = (
                "it is large, and the cell does not refer to it by name. Mention it in the cell"
            )
            return
        problem = self.job_inputs.want_held(name, placeholder, is_required=name in self._required)
        if problem is None:
            self.unavailable.pop(name, None)
        else:
            self.unavailable[name] = problem.rstrip(".")
        self._add_groups()

    def _add_groups(self) -> None:
        """Add what the groups that the job has just got refer to."""
        while new := [group for group in self.job_inputs.groups if group not in self._groups]:
            group = new[0]
            self._groups.add(group)
            code = group.description["code"]
            self._has_graph |= group.description["has_graph"]
            self._add(base_name(group), list(group.base))
            for module in code["own_modules"]:
                self._want_module(module)
            self._follow(code["reads"], code["texts"], math.inf, reads_any=code["reads_any"])

    def _want_module(self, module_name: str) -> None:
        if module_name in self.modules or module_name not in self._origins:
            return
        self.modules.add(module_name)
        self._add(Kind.MODULE.name_for(module_name), sys.modules[module_name])
        for imported in self._origins[module_name].imports:
            self._want_module(imported)

    def _want_named_modules(self, code: Code) -> None:
        """Add the modules that the cell's code and functions import, or name as a package's member."""
        own = map(compile_source, (code.text, *code.inner))
        codes = [*filter(None, own)] if self._origins else []
        n_known = -1
        while n_known != len(self.modules) and len(self.modules) < len(self._origins):
            n_known = len(self.modules)
            identifiers: set[str] = set()
            for each in (*codes, *self.codes):
                identifiers |= bytecode.identifiers(each)
                for name in modules_imported(each):
                    self._want_module(name)
            identifiers.update(*(self._origins[name].identifiers for name in self.modules))
            for name in self._origins:
                package, _, leaf = name.rpartition(".")
                if (package in self.modules and leaf in identifiers) or "__subclasses__" in identifiers:
                    self._want_module(name)

    def _want_cached_results(self) -> None:
        probes = self.packer.probes.values()
        objects = {key: obj for probe in probes for key, (index, obj) in probe.seen.items() if index}
        can_send = functools.partial(can_pickle, table=self._table)
        for index, (label, refill) in enumerate(refills(objects, self.modules, can_send)):
            self._add(Kind.CELL.name_for(f"{index}:{label}"), refill)

    def _want_changed_modules(self) -> None:
        """Add the other modules that have changed, since the cell may reach them by a computed name."""
        used = set(self.modules)
        for name, origin in self._origins.items():
            if origin.was_changed and name not in self.modules:
                self._add(Kind.MODULE.name_for(name), sys.modules[name], limit=_UNUSED_MODULE_BYTES)
        self.modules = used

    def _note_withheld_changes(self) -> None:
        """Find the credentials that the notebook has put into the modules that are sent on a guess."""
        for name in sorted(self._table.guessed_modules):
            if Kind.MODULE.name_for(name) not in self.packer.probes:
                continue
            origin = self._origins[name]
            places = (place for place in origin.places() if is_possible_credential(place.path, place.value))
            changed = [f"{name}.{place.path}" for place in places if origin.is_changed(place)]
            if changed and name in self.modules:
                self.notes.append(_lack_of(changed, f"add `import {name}` to the cell"))
            elif changed:
                self.incomplete_modules.append(name)

    def _add(self, name: str, value: object, *, limit: float = math.inf, loose: bool = False) -> None:
        probe = self.packer.add(name, value, limit=limit, loose=loose)
        if probe is None:
            return
        if self._is_guessing and name in self._variables and self._has_new_credential(probe):
            self.packer.drop(name)
            self._withhold(name)
            return
        if not loose:
            self.job_inputs.want_owners(name, value, probe.seen)
            self._add_groups()
            tensors = tensors_among(obj for _, obj in probe.seen.values())
            self._has_graph |= any(tensor.grad_fn is not None for tensor in tensors)
        self.texts |= probe.files
        for module in sorted(probe.modules):
            self._want_module(module)
        for code in probe.codes - self.codes:
            self.codes.add(code)
            reads = sorted(bytecode.globals_read(code))
            self._follow(
                reads, bytecode.string_constants(code), limit, reads_any=dynamic.reads_any_global(code)
            )

    def _follow(self, reads: Iterable[str], texts: Iterable[str], limit: float, *, reads_any: bool) -> None:
        """Add what a function of the notebook needs."""
        self.texts.update(texts)
        self._reads_any |= reads_any
        for name in reads:
            self._want(name, limit)


# Find the variables that a cell can change through a link, although it does not read them. In pandas 2,
# ``df["age"] /= 2`` also changes a variable that was assigned ``df["age"]`` earlier.


def linked_variables(probes: Collection[Probe], variables: Mapping[str, Any]) -> list[str]:
    """Return the variables that are or hold a linked part of one of the objects that probes have read."""
    of_sent = links_of(obj for probe in probes for index, obj in probe.seen.values() if index)
    mutual = (link for link in of_sent if link.is_mutual)
    links = [link for link in mutual if not any(id(link.part) in probe.seen for probe in probes)]
    parts = {id(link.part) for link in links if _is_held_elsewhere(link)}
    if not parts:
        return []
    owners = {id(link.owner) for link in links}
    return [
        name
        for name, value in variables.items()
        if not parts.isdisjoint(map(id, Search(_MOST_SEARCHED, ends=owners).through([value])))
    ]


def _is_held_elsewhere(link: Link) -> bool:
    """Return whether more than its owner refers to a part, which is not so after a mere glance at it."""
    if not counts_references():
        return True
    of_link = 1 + sum(argument is link.part for call in link.calls for argument in call.arguments)
    return sys.getrefcount(link.part) > of_link + 2  # the owner, and the argument of this call


# Guess the variables that a cell looks up by name while it runs, and explain the lookups that have failed. A
# guess only decides what is sent. The job records what it has used (`lakeshore.cells.lookups`).


class Guesses:
    """The strings and the code that a cell can reach, and the variables that they point to.

    Attributes
    ----------
    texts : set of str
        The strings.
    has_queries : bool
        Whether `tables` has found SQL.
    """

    def __init__(self, code: Code, variables: Mapping[str, Any]) -> None:
        self.has_queries = False
        self._variables = variables
        self.texts = set(code.texts)
        self._codes = {code.compiled, *filter(None, map(compile_source, code.inner))}
        self._notebook_codes = set(self._codes)  # the others are from the user's modules
        self._words = code.mentions | named_in_text.annotated_in(code.tree)
        self._searched: set[str] = set()
        self._files: set[str] = set()

    def add(self, names: Iterable[str], codes: Iterable[CodeType], texts: Iterable[str]) -> None:
        """Add variables that are sent, and the code and the strings of the functions in them."""
        self._codes.update(codes)
        self._notebook_codes.update(codes)
        self.texts.update(texts)
        for name in (self._variables.keys() - self._searched).intersection(names):
            self._searched.add(name)
            with contextlib.suppress(Exception):  # a user's object may raise anything
                self._search(self._variables[name])

    def _search(self, value: object) -> None:
        room = _MOST_CHARACTERS
        for part in islice(reachable([value]), _MOST_OBJECTS):
            if is_text(part):
                text = str(part)
                if len(text) <= room:
                    room -= len(text)
                    self.texts.add(text)
            elif type(part) is CodeType:
                self._codes.add(part)
            elif _is_definition(part):
                for annotation in written_annotations(part):
                    self._words.update(WORD.findall(_quoted_in(annotation)))

    def tables(self) -> set[str]:
        """Return the variables that SQL reads. They count as used, since polars lists all variables."""
        if any(text.endswith(".sql") for text in self.texts):
            self._add_sql_files()
        data = {name for name, value in self._variables.items() if _may_be_table(value)}
        tables = named_in_text.tables_in(self.texts, data)
        self.has_queries = tables is not None
        return tables or set()

    def needed_tables(self) -> set[str]:
        """Return the `tables` without containers of credentials, which only have the name of a table."""
        values = {name: self._variables.get(name) for name in self.tables()}
        plain = {name: value for name, value in values.items() if type(value) in PLAIN_TYPES}
        return values.keys() - {name for name, value in plain.items() if is_possible_credential(name, value)}

    def _add_sql_files(self) -> None:
        folder = Path.cwd()
        search = PathSearch(folder, HiddenFiles(folder))
        search.add({text for text in self.texts if is_usable_path(text)})
        found = search.found
        for file in found.files.union(found.absolute, *found.files_by_group().values()) - self._files:
            self._files.add(file)
            if file.endswith(".sql"):
                with (
                    contextlib.suppress(OSError),
                    Path(file).open(encoding="utf-8", errors="replace") as opened,
                ):
                    self.texts.add(opened.read(_MOST_CHARACTERS))

    def evaluated(self) -> set[str]:
        """Return the variables in expressions, formulas, annotations and the arguments of magics."""
        return self._words | named_in_text.evaluated_in(self.texts, self._variables)

    def definitions(self) -> set[str]:
        """Return the notebook's classes and functions if the cell may load a pickle, which has only names."""
        if not any(map(dynamic.may_unpickle, self._codes)):
            return set()
        return {name for name, value in self._variables.items() if _is_definition(value)}

    def named_among(self, ids: Container[int]) -> set[str]:
        """Return the classes and functions with these ids. The job needs their names to pickle them."""
        return {name for name, value in self._variables.items() if id(value) in ids and _is_definition(value)}

    def marked(self) -> set[str]:
        """Return the variables that a string marks, as in ``"id in @wanted"``. They are no mere guess."""
        return {name for text in self.texts if "@" in text for name in _MARKED.findall(text)}

    @property
    def reaches_namespace(self) -> bool:
        """Whether code takes the notebook's namespace, from which it can get any variable."""
        has_module = any(self._variables.get(name) is sys.modules["__main__"] for name in self._searched)
        if has_module or any(map(dynamic.reaches_own_module, self._notebook_codes)):
            return True
        return any(map(dynamic.reaches_notebook, self._codes))

    @property
    def lists_namespace(self) -> bool:
        """Whether that code may also use variables without looking up their names."""
        return any(map(dynamic.may_list_names, self._codes))


def _is_definition(value: Any) -> bool:
    """Return whether a value is a class or a function that the notebook has defined."""
    kind = type(value)
    if issubclass(kind, type):
        return bool(vars(value).get("__module__") == "__main__")
    return kind is FunctionType and value.__module__ == "__main__"


def _may_be_table(value: object) -> bool:
    return type(value) not in ATOMS and not _is_definition(value)


def _quoted_in(annotation: object) -> str:
    """Return the text that remains to be evaluated in an annotation such as ``list["Node"]``."""
    if type(annotation) is str:
        return annotation
    return " ".join(re.findall(r"'(.*?)'", repr(annotation))) if hasattr(annotation, "__args__") else ""


def outdated_spares(earlier: Earlier, cell: Cell, namespace: Mapping[str, Any]) -> frozenset[str]:
    """Return the variables that a reused job has not used, and whose objects must not stand for the job's."""
    old = earlier.cell["identity"]["variables"]
    new = cell["identity"]["variables"]
    differing = {name for name in old.keys() & new.keys() if old[name]["content"] != new[name]["content"]}
    if differing <= earlier.unused and all(_is_definition(namespace.get(name)) for name in differing):
        return frozenset()  # nothing is restored, and no result refers to them
    return frozenset(differing & earlier.unused)


def named_by(error: BaseException) -> list[str]:
    """Return the words of an error that says that a name was not found."""
    with contextlib.suppress(Exception):  # a user's ``__str__`` may raise anything
        text = str(error).partition("\n")[0]
        if isinstance(error, NameError):  # a pickle drops its attribute `name`
            return re.findall(r"'(\w+)'", text)[:1]
        if _NOT_FOUND.search(text) and not isinstance(error, (OSError, LookupError)):
            return _WHOLE_WORD.findall(text)
    return []


def not_sent(name: str, left: Mapping[str, str]) -> str:
    """Return the sentence about a variable that the job has looked for in vain."""
    why = left.get(name, "the cell does not refer to it by name. Mention it in the cell")
    return f"`{name}` was not sent to the worker: {why}"

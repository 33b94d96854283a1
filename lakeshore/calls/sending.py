"""The submitter's side: pack the calls of a batch once, and give each job the records that it needs."""

from __future__ import annotations

import bisect
import contextlib
import functools
import linecache
import os
import re
import sys
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import CodeType
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore import settings, wire
from lakeshore.analysis import lazy_imports
from lakeshore.analysis.bytecode import globals_read, identifiers
from lakeshore.analysis.dynamic import may_use_undefined_names
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.excerpts import excerpt
from lakeshore.analysis.parsing import imported_names
from lakeshore.analysis.source_scan import strings_in
from lakeshore.analysis.syntax import parsed
from lakeshore.base import caching
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.processes.identity import this_process
from lakeshore.base.text import some
from lakeshore.base.warning import warn_user
from lakeshore.calls import environment
from lakeshore.calls.collecting import CallCollector
from lakeshore.calls.head import Head, StoredRecord
from lakeshore.cell_jobs.client.inputs import check_far_clients
from lakeshore.cell_jobs.client.refusal import refuse_losses
from lakeshore.cells import generators, randomness
from lakeshore.cells.clients import credentials, lending
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling.picklers import Probe, can_pickle
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.settings import arguments, process_settings
from lakeshore.errors import CaptureError, PackError
from lakeshore.functions import fixed_ranks, transport
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.envelopes import Described
from lakeshore.functions.plain import Arguments
from lakeshore.functions.project import preloads
from lakeshore.functions.project.fingerprints import remembering
from lakeshore.functions.project.import_path import own_path
from lakeshore.functions.reference import by_reference
from lakeshore.functions.results import shown
from lakeshore.functions.source import qualname_of, source_text, where
from lakeshore.functions.submitter import is_in_notebook, notebook_shell
from lakeshore.functions.thunk import TRIAL, Thunk
from lakeshore.functions.uses import versions_behind
from lakeshore.operations.records import Recording, Usage
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import machine_id
from lakeshore.pools import mapped
from lakeshore.queues.differences import EnvironmentWarning
from lakeshore.shipping.standby import has_own_workers_here
from lakeshore.wire.codecs import Buffer, Pickled, marks_in
from lakeshore.wire.content import Label, Part, Split
from lakeshore.wire.large import Source
from lakeshore.wire.origin import is_submitted_call
from lakeshore.wire.parcel_calls import CALLS, FUNCTION, CallParcel, Packed
from lakeshore.wire.parcel_records import Kind, label_of, numbers_of
from lakeshore.wire.resumable import Resume

ROOT: Final = "<call> "
"""Starts the names of the functions and the arguments in the parcel."""
_SHARED_BYTES: Final = 2048
"""A larger part that several jobs have is stored once, as content."""
_SINGLE_BYTES: Final = 32 * 1024
"""The same for a part of one job, for which content costs another transaction."""
_IPYTHON_LINE: Final = re.compile(r"^([ \t]*)([\w, ]+=[ \t]*)?(%+[a-z]|!(?!=)).*", re.MULTILINE)
_RUN_MAGICS: Final = frozenset({"getoutput", "run_cell_magic", "run_line_magic", "system"})
_MODULES: Final = Label("your modules")
_of_pools: Final[dict[str, dict[str, Any]]] = {}


class _Stored(NamedTuple):
    """A packed value, the content that it needs, and the `result_of` marks in it."""

    packed: Packed
    parts: dict[str, Part]
    marks: bytes = b""


def describe(
    call: Thunk,
    reference: Mapping[str, Any] | None,
    id: str,
    plane: Plane | None,
    split: Split | None,
    batch: dict[Any, Any],
) -> Described:
    """Return a call as a parcel. The first call of a batch packs the others too.

    With a `reference` to the function, a worker that refuses pickles may still be able to run it.
    """
    if not batch.get(call):
        calls = _with_later(call, batch)
        split = split or Split(bool)
        with remembering({}):
            packed = _Calls(calls, plane, split, _on_wire(calls, reference, plane))
            if packed.is_tangled:
                packed = _Calls(calls, plane, split, {})
        for number, each in enumerate(calls):  # a batch may have one call several times
            batch.setdefault(each, deque()).append((packed, number))
        if id != TRIAL:
            randomness.move_on(packed.generators, "submitter")
    ready: deque[tuple[_Calls, int]] = batch[call]
    packed, number = ready.popleft()
    described = packed.describe(call, number, reference, id)
    if Recording in batch:
        described.cfg["record"] = batch[Recording].take(id, packed.usage)
    return described


def _with_later(call: Thunk, batch: dict[Any, Any]) -> list[Thunk]:
    """Return a call, and the later ones of its batch that can share its parcel."""

    def kind_of(each: Thunk) -> object:
        function = None if is_submitted_call(each.cfg) else id(each.fn)
        return function, each.pool, each.options.transport, each.options.ranks, each.options.resume

    if _Calls not in batch:
        batch[_Calls] = defaultdict(list)
        for each in batch.get(CALLS, ()):
            batch[_Calls][kind_of(each)].append(each)
    calls: list[Thunk] = batch[_Calls].pop(kind_of(call), [])
    if call not in calls:
        return [call]
    # The calls that `--failed` leaves out still decide the places of the others, and what is shared.
    return calls if is_submitted_call(call.cfg) else calls[calls.index(call) :]


def _on_wire(calls: Sequence[Thunk], reference: object, plane: Plane | None) -> dict[Thunk, Arguments]:
    """Return the calls whose arguments stay in the envelope, for a worker that has the function itself."""
    is_shared = functools.cache(lambda: plane is not None and not plane.trusted)
    split = Split(lambda: True)  # it remembers a long list that all calls have
    found = {}
    for call in calls:
        values = [each for each in (*call.args, *call.kwargs.values()) if not _has_no_identity(each)]
        if (
            values
            and (reference or not is_submitted_call(call.cfg))
            and (is_shared() or not call.takes_any_arguments)
        ):
            arguments = Arguments.of(values)
            if arguments.is_faithful or (reference and is_shared() and not arguments.has_device):
                with contextlib.suppress(PackError):
                    wire.pack_apart(values, split=split)
                    found[call] = arguments
    return found


def _body(call: Thunk) -> Callable[..., Any]:
    return call.fn.fn if isinstance(call.fn, BodyWrapper) else call.fn


class _Calls:
    """The parcel of some calls. It `is_tangled`, and useless, if it has a part of an argument `on_wire`."""

    @without_collections()
    def __init__(
        self, calls: Sequence[Thunk], plane: Plane | None, split: Split, on_wire: Mapping[Thunk, Arguments]
    ) -> None:
        self._on_wire = on_wire
        self._split, self._plane, self._first = split, plane, calls[0]
        shell = notebook_shell()
        self._light = getattr(getattr(shell, "_lakeshore_session", None), "light", None)
        self._roots: dict[int, tuple[str, Any]] = {}
        self._places = [self._places_of(call) for call in calls]
        found = None if plane is None else capabilities(plane)
        is_local = found is None or found.path is not None or found.in_memory
        namespace = vars(sys.modules["__main__"]) if shell is None else shell.user_ns
        self._table = table = Table(namespace, shares_files=is_local)
        table.hands_over_keys = plane is None or is_local or has_own_workers_here(plane)
        table.is_for_any_folder = True
        table.is_for_ranks = bool(calls[0].options.ranks)
        if calls[0].pool:
            table.reduce_map = mapped.reduce_mapped
        strings = {each for call in calls for each in call.arguments() if type(each) is str}
        strings.update(*(each.texts for each in on_wire.values()))
        hidden = getattr(shell, "user_ns_hidden", {})
        self._collector = collector = CallCollector(table, hidden, dict(self._roots.values()), strings)
        collector.collect(collector.code, (), self._settings())
        objects = (
            [obj for probe in collector.packer.probes.values() for _, obj in probe.seen.values()]
            if on_wire
            else []
        )
        ids = Arguments(set().union(*(each.mutable for each in on_wire.values())), [])
        self.is_tangled = ids.share_with(objects)
        if self.is_tangled:
            return
        parcel = collector.packer.pack(last={name for name, _ in self._roots.values()})
        self._check(calls, is_far=plane is not None and host_of(plane).placement() is not None)
        lending.lend(table.numbers)
        self._generator_numbers = randomness.numbers_among(table.objects)
        self.generators = [table.objects[n] for n in self._generator_numbers]
        self._texts = collector.all_texts()
        self._bundle = collector.bundle(self._texts)
        self._sources = self._definitions()
        self._share(parcel)
        self._common = self._common_fields()
        self._of_functions: dict[str, dict[str, Any]] = {}

    def _places_of(self, call: Thunk) -> dict[str, str]:
        """Give a name to the function, and to each argument that does not stay in the envelope."""
        # The name of an installed udf leads to its wrapper, so the function alone would be copied.
        values: dict[str, Any] = {FUNCTION: call.fn if by_reference(call.fn) else _body(call)}
        if call not in self._on_wire:
            named = [*enumerate(call.args), *((f"={key}", each) for key, each in call.kwargs.items())]
            values |= {str(place): each for place, each in named if not _has_no_identity(each)}
        roots = self._roots
        return {
            place: roots.setdefault(id(value), (f"{ROOT}{len(roots):07}", value))[0]
            for place, value in values.items()
        }

    def _settings(self) -> dict[str, Any]:
        """Return the generators and, in a notebook, the settings of libraries."""
        states, has_ranks = generators.states(), bool(self._first.options.ranks)
        values = _settings_for(self._first.pool) if is_in_notebook() else {}
        # As under torchrun, ranks without a seed draw their own numbers. Neither must a program's job import
        # a library only for a state that nobody knows.
        sent = randomness.seeded() if has_ranks or not values else set(states)
        if sent and has_ranks and fixed_ranks.is_seeded_by_rank(self._first.fn):
            sent = set()
            if getattr(self._first.fn, "__module__", None) == "__main__":
                warn_user(
                    "the seed depends on RANK, but it was set before the ranks exist, so they start without "
                    "a seed. Set it inside the function"
                )
        self._generator_modules = sent
        for name, state in states.items():
            values[process_settings.generator_label(name)] = state
            if name not in sent:
                del values[process_settings.generator_label(name)]
        return {Kind.SETTING.name_for(label): value for label, value in values.items()}

    def _check(self, calls: Sequence[Thunk], *, is_far: bool) -> None:
        """Refuse the calls if a job would lack something, and warn of what may go wrong."""
        collector = self._collector
        packer = collector.packer
        for name in sorted(packer.refused.keys() & collector.firm):
            if Kind.VARIABLE.includes(name):
                has_it = (call for call, own in zip(calls, self._places, strict=True) if name in own.values())
                raise self._refusal(next(has_it, calls[0]), name)
        for function in collector.functions():
            words = identifiers(function.__code__)
            lacks_shell = "get_ipython" in globals_read(function.__code__) - packer.probes.keys()
            has_magics = "get_ipython" in words and not _RUN_MAGICS.isdisjoint(words)
            if has_magics or (lacks_shell and not may_use_undefined_names(words)):
                raise CaptureError(
                    f"{function.__name__}() uses a magic, `!` or get_ipython(), which a submitted function "
                    "cannot. Use runpy.run_path for a script and subprocess.run for a program, or use "
                    "%%lakeshore run, which also has --grid."
                )
        if is_far:
            check_far_clients(packer, set(filter(Kind.VARIABLE.includes, collector.firm)))
        transport.warn_of_undefined(collector.functions())
        notes = refuse_losses(collector, collector.own, collector.code, is_call=True)
        notes += [
            *collector.notes,
            *process_settings.take_notes("notebook", "job"),
            *collector.own.notes(collector.modules),
        ]
        unsent = sorted(filter(Kind.SETTING.includes, packer.refused))
        notes += [f"the {label_of(name)} cannot be copied: {packer.refused[name]}" for name in unsent]
        if lacking := sorted(set().union(*map(globals_read, collector.codes)) & collector.unavailable.keys()):
            notes.append(f"a job may load code that uses {some([f'`{n}`' for n in lacking])}, which it lacks")
        for note in notes:
            warn_user(note, EnvironmentWarning)

    def _refusal(self, call: Thunk, name: str) -> CaptureError:
        """Return the error for a value that cannot be pickled, with the path that leads to it."""
        table = Table(self._table.namespace, shares_files=self._table.shares_files)
        probe = Probe(table, table.anchors())
        try:
            probe.dump(dict(self._roots.values()).get(name, table.namespace.get(name)))
            error: Exception = CaptureError(self._collector.packer.refused[name])
        except Exception as raised:  # noqa: BLE001 - a user's object may raise anything
            error = raised
        fails = functools.partial(_cannot_pickle, table)
        refusal = transport.refusal(_body(call), call.args, call.kwargs, probe.last, error, fails)
        refusal.__cause__ = error
        return refusal

    def _definitions(self) -> dict[str, str]:
        """Return the text of the pickled functions, for tracebacks and for the save points of ``resume``."""
        by_file = defaultdict[str, set[CodeType]](set)
        for code in self._collector.codes:
            by_file[code.co_filename].add(code)
        hidden = self._collector.packer.hidden
        found = {}
        for file, codes in by_file.items():
            if text := "".join(linecache.getlines(file)):
                text = _excerpt(text, frozenset(codes))
                found[file] = hidden.redacted(text, list(self._collector.texts)) if hidden else text
        return found

    def _share(self, parcel: Parcel) -> None:
        """Find the records of each job: those of no call, its own, and whatever these refer to."""
        ranges = numbers_of(parcel.records)
        starts = [each.start for each in ranges]
        index = {record.name: n for n, record in enumerate(parcel.records)}
        references = self._collector.packer.references

        def record_with(number: int) -> int:
            return bisect.bisect_right(starts, number) - 1

        refers = [set(map(record_with, set(references[name]) - {0})) for name in index]
        common = _reached((n for name, n in index.items() if not name.startswith(ROOT)), refers, set())
        needs = [_reached(map(index.__getitem__, own.values()), refers, common) for own in self._places]
        users = Counter(n for own in needs for n in own)
        common |= {n for n, count in users.items() if count == len(needs)}
        self._needs = [sorted(own - common) for own in needs]
        self._sizes = [record.size_bytes for record in parcel.records]
        self._common_bytes = sum(self._sizes[n] for n in common if ":" not in parcel.records[n].name)
        self._records = [
            StoredRecord(n, starts[n], list(record), parts, [], n in common or users[n] > 1, {})
            for n, (record, parts) in enumerate(parcel.by_record())
        ]
        for number in self._generator_numbers:
            self._records[record_with(number)].generators.append(number)
        for name, value in variables_in(self._table.namespace).items():
            if (number := self._table.numbers.get(id(value), 0)) and not name.startswith("_"):
                self._records[record_with(number)].variables[name] = number
        modules = {n for name, n in index.items() if Kind.MODULE.includes(name)}
        is_apart = all(refers[n].isdisjoint(modules) for n in index.values() if n not in modules)
        head = self._head([self._records[n] for n in sorted(common)], may_last=is_apart)
        self._stored_head = self._stored(head, [self._records[n] for n in common], is_shared=True)
        self._stored_records: dict[int, _Stored] = {}

    def _head(self, records: list[StoredRecord], *, may_last: bool) -> Head:
        collector, namespace = self._collector, self._table.namespace
        # As in a process pool, tasks share the state of their modules. So do the jobs of a program, whose
        # package may keep a model in a global.
        lasting = [
            name
            for name in sorted(collector.modules if may_last else ())
            if self._first.pool or (is_editable(name) and not is_in_notebook())
        ]
        probes = map(collector.packer.probes.get, map(Kind.MODULE.name_for, lasting))
        state = [this_process(), self._first.pool, *(each and each.digest for each in probes)]
        imports = environment.imports(self._light, namespace)
        return Head(
            records=list(map(_packable, records)),
            firm=self._firm(),
            unsent=collector.unavailable,
            lasting=lasting,
            state=blake3(repr(state).encode()).digest(16),
            sources=self._sources,
            main={name: namespace[name] for name in ("__file__", "__package__") if namespace.get(name)},
            imports=imports,
            import_arguments=arguments.of_imports(imports),
            pending_imports=lazy_imports.pending(),
            argv=arguments.storable(sys.argv),
            at=time.time(),
            machine=machine_id(),
            path=list(map(os.fsencode, own_path())),
            n_first=len(own_path(is_first=True)),
        )

    def _firm(self) -> list[str]:
        return sorted(name for name in self._collector.firm if not name.startswith(ROOT))

    def _uses_once(self, names: Iterable[str]) -> bool:
        probes = filter(None, map(self._collector.packer.probes.get, names))
        return any("once" in identifiers(code) for probe in probes for code in probe.codes)

    def _stored(self, value: object, records: Iterable[StoredRecord], *, is_shared: bool) -> _Stored:
        split = self._split
        others = split.take()
        packed: Packed = b"".join(wire.pack_apart(value, split=split).whole())
        least_bytes = _SHARED_BYTES if is_shared and len(self._places) > 1 else _SINGLE_BYTES
        if len(packed) > least_bytes and split.is_possible():
            packed = split.add(Source.of(packed), value)
        parts, split.parts = split.take(), others
        return _Stored(packed, parts, b"".join(marks_in(bytes(each.parts[0])) for each in records))

    def _common_fields(self) -> dict[str, Any]:
        """Return the entries of `CallParcel` that are the same for all jobs."""
        collector, bundle = self._collector, self._bundle
        needed = [bundle.modules[name].source for name in bundle.needed]
        fields: dict[str, Any] = {
            "preloads": list(preloads.before(bundle)) if is_in_notebook() else [],
            "may_keep": self._uses_once(self._firm()) or any(b".once" in source for source in needed),
        }
        if bundle.modules:
            fields["modules"] = bundle.packed
            if len(bundle.packed) > _SHARED_BYTES and self._split.is_possible():
                fields["modules"] = bundle.content_name
                self._stored_head.parts[bundle.content_name] = Part(Source.of(bundle.packed), _MODULES)
        if self._plane is None:
            return fields
        texts = self._texts.union(*map(strings_in, needed))
        if found := environment.for_calls(self._plane, texts, self._first.cfg.get("env", ())):
            fields["environment"] = found
        hidden = collector.packer.hidden
        if hidden and (file := environment.private_file(self._plane, hidden.for_private_file(), None)):
            fields["keys"] = file
        return fields

    def describe(self, call: Thunk, number: int, reference: Mapping[str, Any] | None, id: str) -> Described:
        """Return one of the calls, and add its content to the split."""
        places = self._places[number]
        for n in self._needs[number]:
            if n not in self._stored_records:
                record = self._records[n]
                self._stored_records[n] = self._stored(
                    _packable(record), [record], is_shared=record.is_shared
                )
        own = [self._stored_records[n] for n in self._needs[number]]
        size = self._common_bytes + sum(self._sizes[n] for n in self._needs[number])
        limit = call.options.capture_limit
        if size > (limit or size) or (size > transport.WARN_BYTES and not self._split.is_possible()):
            transport.check_size(_body(call), call.args, call.kwargs, size, limit)
        for each in (self._stored_head, *own):
            self._split.parts |= each.parts
        parcel = CallParcel(
            head=self._stored_head.packed,
            records=[each.packed for each in own],
            places=places,
            id=id,
            number=number,
            **self._common,  # type: ignore[typeddict-item]
        )
        parcel["may_keep"] |= self._uses_once(places.values())
        is_bound = len(places) > 1
        if places[FUNCTION] not in self._of_functions:
            self._of_functions[places[FUNCTION]] = self._function_fields(call)
        fn = self._of_functions[places[FUNCTION]] | {"parcel": parcel}
        if reference is not None and not is_bound:
            fn = {name: fn[name] for name in ("modules", "parcel")} | dict(reference)
            if self._has_code:  # otherwise, a worker with another Python may run it
                fn["runtime"] = dict(transport.RUNTIME)
        if marks := b"".join(each.marks for each in (self._stored_head, *own)):
            fn["results"] = marks
        args = [None if str(n) in places else each for n, each in enumerate(call.args)]
        kwargs = {key: None if f"={key}" in places else each for key, each in call.kwargs.items()}
        cfg: dict[str, Any] = {}
        if is_bound:
            fn["bound"] = True
            shown_kwargs = {name: self._shown(each) for name, each in call.kwargs.items()}
            cfg["shown"] = [wire.pack(list(map(self._shown, call.args))), wire.pack(shown_kwargs)]
        if is_submitted_call(call.cfg):
            cfg["fingerprint"] = self._fingerprint(call, places, args, kwargs)
        resume = resume_option(self._plane, fn["kind"], self._sources) if call.options.resume else None
        return Described(fn, args, kwargs, cfg, resume)

    @functools.cached_property
    def usage(self) -> Usage:
        """What the calls use, for their record."""
        own = {name: self._bundle.modules[name] for name in self._bundle.needed}
        used = self._collector.used_modules() | self._generator_modules
        imports = environment.imports(self._light, self._table.namespace)
        return Usage(own, [*used, *imports], self._texts, versions_behind(used, own), self._generator_modules)

    def _function_fields(self, call: Thunk) -> dict[str, Any]:
        body = _body(call)
        source = source_text(body)
        hidden = self._collector.packer.hidden
        return {
            "kind": "pickle",
            "source": hidden.redacted(source, list(self._collector.texts)) if hidden and source else source,
            "sources": [[file, 1, text] for file, text in self._sources.items()],
            "qualname": qualname_of(call.fn),
            "where": where(body),
            "runtime": dict(transport.RUNTIME),
            "modules": sorted(self._collector.used_modules()),
        }

    @functools.cached_property
    def _has_code(self) -> bool:
        """Whether the parcel has a function or a class by value."""
        probes = self._collector.packer.probes.values()
        return any(each.by_value - {id(sys.modules.get(name)) for name in each.modules} for each in probes)

    def _shown(self, value: object) -> Any:
        """Return an argument as listings show it. A `repr` may end in the middle of a credential."""
        short = shown(value)
        if not (self._collector.packer.hidden and self._collector.packer.hidden.references):
            return short
        if type(short) is Pickled:
            return Pickled(short.type, short.text and f"<{short.type.rpartition('.')[2]}>", b"")
        return "***" if any(key in repr(short) for key in credentials.memory.texts.values()) else short

    def _fingerprint(self, call: Thunk, places: Mapping[str, str], *others: object) -> str:
        """Return a digest by which a duplicate of a job is recognized."""
        probes = self._collector.packer.probes
        own = {place: probes[name].digest for place, name in sorted(places.items())}
        args, kwargs = others
        packed = wire.pack([own, args, sorted(kwargs.items()), call.options.ranks])  # type: ignore[attr-defined]
        return blake3(self._common_digest + packed).hexdigest(16)

    @functools.cached_property
    def _common_digest(self) -> bytes:
        collector, cfg = self._collector, self._first.cfg
        names = (
            name for name in collector.firm & collector.packer.probes.keys() if not name.startswith(ROOT)
        )
        values = {
            label_of(name): collector.packer.probes[name].digest for name in sorted(names) if _is_input(name)
        }
        sources = [self._bundle.modules[name].source for name in sorted(self._bundle.needed)]
        files = cfg["files"].identity()["files"] if "files" in cfg else None
        return blake3(repr([values, sources, files, environment.digest()]).encode()).digest(16)


def _settings_for(pool: str) -> dict[str, Any]:
    """Return the settings of libraries. joblib submits later tasks from a thread that lacks the caller's."""
    if pool not in _of_pools or threading.current_thread() is threading.main_thread() or not pool:
        caching.remember(_of_pools, pool, process_settings.read(), most=8)
    return dict(_of_pools[pool])


def resume_option(plane: Plane | None, kind: str, sources: dict[str, str]) -> Resume:
    """Return how a call of this `kind` resumes. A worker adds save points to its `sources`."""
    store = None if plane is None else capabilities(plane).path
    stores = [] if store is None else [str(store)]
    return Resume(kind=kind, every=settings.snapshot_every(), sources=sources, store=stores)


def _is_input(name: str) -> bool:
    return Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name)


def _cannot_pickle(table: Table, value: object) -> bool:
    return not can_pickle(value, table)


def _has_no_identity(value: Any) -> bool:
    """Return whether an argument can stay in the envelope, where listings read it."""
    kind = type(value)
    if kind is tuple:
        return len(value) < 64 and all(map(_has_no_identity, value))
    if kind is str:  # a parcel leaves out the keys of its clients
        return len(value) < 4096 and not is_possible_credential("", value)
    return value is None or kind in (bool, int, float, wire.ResultOf)


def _packable(record: StoredRecord) -> list[Any]:
    return list(record._replace(parts=[Buffer(memoryview(part)) for part in record.parts]))


def _reached(starts: Iterable[int], refers: Sequence[set[int]], without: set[int]) -> set[int]:
    found: set[int] = set()
    waiting = list(starts)
    while waiting:
        if (n := waiting.pop()) not in found and n not in without:
            found.add(n)
            waiting += refers[n]
    return found


@functools.lru_cache(maxsize=256)
def _excerpt(text: str, codes: frozenset[CodeType]) -> str:
    if not parsed(text):  # a cell as it was typed
        text = _IPYTHON_LINE.sub(r"\1pass", text)
    # Python compiles a method call differently if the name is imported, even in a block that is left out.
    return excerpt(text, codes) + "".join(f"\nimport {name}" for name in imported_names(text))

"""`ShellState`: what IPython keeps besides the user's variables."""

from __future__ import annotations

import difflib  # noqa: F401 - the imports in `prepare` need it, and by then a module of the user may hide it
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from IPython.core.getipython import get_ipython

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.ending import generated_in
from lakeshore.cells.request import CellSource
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.process.user_code import is_users
from lakeshore.cells.shell import register_sources
from lakeshore.functions.project import module_origins
from lakeshore.kernel.saving.features import DISPLAY_CLASSES
from lakeshore.kernel.saving.secrets import Secrets
from lakeshore.wire.parcel_records import Kind, label_of

RESULT: Final = Kind.CELL.name_for("result:")
"""The prefix of the values of earlier cells in a parcel."""
_LATEST: Final = ("_", "__", "___")
_OF_IPYTHON: Final = re.compile(r"_{1,3}|_i{1,3}|_i?\d+|_[iod]h|In|Out|exit|quit|open|get_ipython")
_OF_THE_PROCESS: Final = re.compile(r"__(name|package|loader|spec|builtins?|session|warningregistry)__")
_OF_AUTORELOAD: Final = ("enabled", "check_all", "autoload_obj", "modules", "skip_modules")


class _LostResult:
    def __repr__(self) -> str:
        return "<a result that was lost when the kernel was restored>"


class _Autoreload(NamedTuple):
    """Its options, and the version of each of the user's modules that it has last seen."""

    options: dict[str, Any]
    times: dict[str, float]
    sources: dict[str, str]


class _Facts(NamedTuple):
    """`inputs` has the transformed and the raw text of each cell, and `flags` the future imports."""

    inputs: list[tuple[str, str]]
    sources: dict[str, CellSource]
    flags: int
    extensions: list[str]
    aliases: list[tuple[str, str]]
    autoreload: _Autoreload | None
    visited_folders: list[Any]
    pushed_folders: list[str]
    statements: object = None  # unused, but stored saves have their fields by position
    seeded: tuple[str, ...] = ()


class _Hooks(NamedTuple):
    """The user's own magics by their kind and name, callbacks by their event, and the display methods."""

    magics: dict[tuple[str, str], Any]
    callbacks: list[tuple[str, Any]]
    displays: dict[str, Any]


class ShellState(Aspect):
    """The history, the source of the cells, the extensions and the user's magics."""

    def __init__(self, session: Session, shell: Any, secrets: Secrets) -> None:
        super().__init__(session)
        self.sources: dict[str, CellSource] = {}
        self._shell = shell
        self._secrets = secrets
        self._first_callbacks = self._callbacks()

    def variables(self) -> dict[str, Any]:
        """Return the user's variables."""
        hidden = self._shell.user_ns_hidden
        names = {
            name: value
            for name, value in dict(self._shell.user_ns).items()
            if type(name) is str
            and not (name in hidden and hidden[name] is value and _OF_IPYTHON.fullmatch(name))
        }
        generated = generated_in(names)
        return {
            name: value
            for name, value in names.items()
            if not (name in generated or _OF_THE_PROCESS.fullmatch(name))
        }

    def results(self) -> dict[str, Any]:
        """Return the last three results, and older numbers and strings. The others may be large."""
        results = {name: getattr(self._shell.displayhook, name) for name in _LATEST}
        latest = set(map(id, results.values()))
        for count, value in list(self._shell.history_manager.output_hist.items()):
            if id(value) in latest or type(value) in ATOMS:
                results[f"_{count}"] = value
        return {RESULT + name: value for name, value in results.items()}

    def restore_results(self, values: Mapping[str, Any]) -> None:
        """Restore the `results` among the values of a parcel."""
        results: dict[str, Any] = dict.fromkeys(_LATEST, _LostResult())
        results |= {label_of(name): value for name, value in values.items() if name.startswith(RESULT)}
        for name, value in results.items():
            if name in _LATEST:
                setattr(self._shell.displayhook, name, value)
            elif name[1:].isdigit():
                self._shell.history_manager.output_hist[int(name[1:])] = value
            if name not in values:  # the user has not assigned it
                self._shell.push({name: value}, interactive=False)

    def reduce(self, obj: Any) -> Rebuild | None:
        """Refer to the shell, and to the kernel, whose method ``from getpass import getpass`` gives."""
        if obj is self._shell.kernel.getpass:
            return Rebuild(getattr, (self._shell.kernel, "getpass"))
        if obj is self._shell.kernel:
            return Rebuild(getattr, (self._shell, "kernel"))
        return Rebuild(get_ipython, ()) if obj is self._shell else None

    def _callbacks(self) -> list[tuple[str, Any]]:
        events = self._shell.events.callbacks
        return [(event, each) for event in events for each in events[event] if is_users(each)]

    def objects(self) -> _Hooks:
        """Return the user's hooks, apart from the callbacks that a start-up file registers anyway."""
        magics = self._shell.magics_manager.magics
        methods = vars(_display_class())
        return _Hooks(
            {
                (kind, name): each
                for kind in magics
                for name, each in dict.items(magics[kind])
                if is_users(each)
            },
            [each for each in self._callbacks() if each not in self._first_callbacks],
            {name: method for name, method in methods.items() if name.startswith("_repr_")},
        )

    def restore(self, objects: _Hooks) -> None:
        """Register the user's hooks."""
        for (kind, name), magic in objects.magics.items():
            self._shell.magics_manager.magics[kind][name] = magic
        for event, callback in self.objects().callbacks:  # after an undo, the process has their originals
            self._shell.events.unregister(event, callback)
        for event, callback in objects.callbacks:
            self._shell.events.register(event, callback)
        for name, method in objects.displays.items():
            setattr(_display_class(), name, method)

    def facts(self) -> _Facts:
        """Return the history and the extensions."""
        shell = self._shell
        history = shell.history_manager
        redacted = self._secrets.redacted
        inputs = list(zip(history.input_hist_parsed, history.input_hist_raw, strict=False))
        sources = self.sources.copy()
        if self._secrets.has_any:
            inputs = [(redacted(parsed), redacted(raw)) for parsed, raw in inputs]
            sources = {file: CellSource(each.number, redacted(each.text)) for file, each in sources.items()}
        session = vars(shell).get("_lakeshore_session")  # most kernels never load the extension
        return _Facts(
            inputs=inputs,
            sources=sources,
            flags=shell.compile.flags,
            extensions=sorted(shell.extension_manager.loaded),
            aliases=[(name, redacted(command)) for name, command in shell.alias_manager.aliases],
            autoreload=self._read_autoreload(),
            visited_folders=list(history.dir_hist),
            pushed_folders=list(shell.dir_stack),
            seeded=() if session is None else tuple(sorted(session.light.seeded)),
        )

    def _reloader(self) -> Any:
        return getattr(dict.get(self._shell.magics_manager.registry, "AutoreloadMagics"), "_reloader", None)

    def _read_autoreload(self) -> _Autoreload | None:
        reloader = self._reloader()
        if reloader is None:
            return None
        own = module_origins.recorded_origins()
        return _Autoreload(
            {name: getattr(reloader, name) for name in _OF_AUTORELOAD if hasattr(reloader, name)},
            {name: time for name, time in reloader.modules_mtimes.items() if name in own},
            {
                name: self._secrets.redacted(text)
                for name, text in _sources_of(reloader).items()
                if name in own
            },
        )

    def prepare(self, facts: _Facts) -> None:
        """Restore the history and the extensions."""
        from lakeshore.cell_jobs.client.session import session_of  # it would delay a new kernel's start

        shell = self._shell
        # ``In[n]`` must stay the text of cell n, although the last cells may be lost or may run again.
        inputs = (facts.inputs + [("", "")] * shell.execution_count)[: shell.execution_count]
        history = shell.history_manager
        history.input_hist_parsed[:] = [parsed for parsed, _ in inputs]
        history.input_hist_raw[:] = [raw for _, raw in inputs]
        history._iii, history._ii, history._i, history._i00 = ["", "", "", *history.input_hist_raw][-4:]
        shell.push({f"_i{count}": raw for count, (_, raw) in enumerate(inputs) if raw}, interactive=False)
        session_of(shell).light.seeded.update(facts.seeded)
        self.sources |= facts.sources
        register_sources(shell, facts.sources)
        shell.compile.flags |= facts.flags
        history.dir_hist[:] = facts.visited_folders
        shell.dir_stack[:] = facts.pushed_folders
        for name, command in set(facts.aliases) - set(shell.alias_manager.aliases):
            shell.alias_manager.soft_define_alias(name, command)
        for name in facts.extensions:
            shell.extension_manager.load_extension(name)
        reloader = self._reloader()
        if facts.autoreload is not None and reloader is not None:
            vars(reloader).update(facts.autoreload.options)
            reloader.modules_mtimes.update(facts.autoreload.times)
            _sources_of(reloader).update(facts.autoreload.sources)


def _display_class() -> type:
    return next((find() for find in DISPLAY_CLASSES.active()), object)


def _sources_of(reloader: Any) -> dict[str, str]:
    """Return the texts with which IPython 9 compares an edited module."""
    return getattr(getattr(reloader, "deduper_reloader", None), "source_by_modname", {})

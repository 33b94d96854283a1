"""The IPython shell in which a worker's process runs cells, and the settings that it shares with a kernel."""

from __future__ import annotations

import ast
import atexit
import contextlib
import gc
import importlib
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any, Final, TypedDict

from IPython.core.compilerop import CachingCompiler
from IPython.core.displayhook import DisplayHook
from IPython.core.displaypub import DisplayPublisher
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from lakeshore.analysis.bytecode import globals_read
from lakeshore.base.patching import tolerating
from lakeshore.cells.ending import generated_in, variables_in
from lakeshore.cells.request import Cell, CellSource, sources_of
from lakeshore.cells.resume.tracebacks import without_wrappers
from lakeshore.cells.settings import arguments, process_settings
from lakeshore.cells.settings.shown_warnings import ShownWarnings
from lakeshore.functions.source import show_texts
from lakeshore.wire.parcel_records import SHELL, Kind, label_of
from lakeshore.worker import display, output, patches

_TRAITS: Final = ("ast_node_interactivity", "colors", "xmode")
_KERNEL_EXTENSIONS: Final = ("lakeshore", "autoreload", "storemagic", "google.colab", "IPython.", "ipykernel")
_OWN_PRINTERS: Final = ("IPython.lib.pretty", "IPython.core.formatters")


def _emit(data: dict[str, Any], metadata: dict[str, Any] | None, **more: Any) -> None:
    sink = output.sink()
    if sink is not None:
        sink.output({"display": display.plain(data), "metadata": display.plain(metadata or {}), **more})


class _Publisher(DisplayPublisher):  # type: ignore[misc]
    def publish(
        self, data: Any, metadata: Any = None, *_: Any, transient: Any = None, update: bool = False, **__: Any
    ) -> None:
        id = (transient or {}).get("display_id")
        if id is None:
            _emit(data, metadata)
        else:
            _emit(data, metadata, id=str(id), update=update)

    def clear_output(self, wait: bool = False) -> None:
        sink = output.sink()
        if sink is not None:
            sink.clear(wait=wait)


class _Hook(DisplayHook):  # type: ignore[misc]
    def __call__(self, result: object = None) -> None:
        if self.shell.results is None:
            super().__call__(result)
        else:
            self.shell.results[:] = [result]

    def quiet(self) -> bool:
        return bool(self.shell.is_quiet)

    def write_output_prompt(self) -> None:
        pass

    def write_format_data(self, format_dict: dict[str, Any], md_dict: dict[str, Any] | None = None) -> None:
        _emit(format_dict, md_dict, result=True)

    def update_user_ns(self, result: object) -> None:
        self.shell.values = [result]

    def log_output(self, format_dict: dict[str, Any]) -> None:
        pass

    def finish_displayhook(self) -> None:
        pass


class _Compiler(CachingCompiler):  # type: ignore[misc]
    """Compile the cell under its file name in the kernel, so that the kernel finds its functions' source."""

    next_name: str | None = None

    def get_code_name(self, raw_code: str, transformed_code: str, number: int) -> str:
        name = self.next_name
        self.next_name = None  # the code within a magic gets a name of its own
        return name or str(super().get_code_name(raw_code, transformed_code, number))


class JobShell(InteractiveShell):  # type: ignore[misc]
    """Sends displays to the job's log, and keeps the last value and the traceback of a cell.

    Attributes
    ----------
    values : list
        The value of the cell's last expression, if there is one.
    results : list or None
        Gets that value instead if it is the job's result, which a panel displays.
    traceback : list of str
        The lines of its error, as a notebook shows them.
    rewrite : callable or None
        Adds save points to the syntax tree of the running cell.
    """

    is_quiet = False
    results: list[Any] | None = None
    rewrite: Callable[[ast.Module], ast.Module] | None = None
    _names: Mapping[str, Any] = MappingProxyType({})  # the names that IPython itself defines
    _shown_warnings = ShownWarnings()
    values: list[Any]
    traceback: list[str]

    @property
    def kernel(self) -> None:
        """An attribute whose presence makes pandas choose its defaults for notebooks."""
        if sys._getframe(1).f_globals.get("__name__") == "ipywidgets":
            raise AttributeError("kernel")  # the import of version 7 would register itself with the kernel

    def enable_gui(self, gui: str | None = None) -> None:
        """Do not start an event loop, since a job has no windows."""

    def transform_ast(self, node: ast.Module) -> ast.Module:
        """Return the tree to run. IPython calls this for a cell, and for the code under ``%%time``."""
        tree: ast.Module = super().transform_ast(node)
        return tree if self.rewrite is None else self.rewrite(tree)

    def _tee(self, channel: str) -> contextlib.AbstractContextManager[None]:
        """Keep no history of the output. IPython would patch the user's object if a snapshot has set one."""
        return contextlib.nullcontext()

    def ask_exit(self) -> None:
        """Stop the cell without exiting the worker's process."""
        raise SystemExit

    def _get_exc_info(self, *args: Any) -> Any:
        return without_wrappers(super()._get_exc_info, *args)

    def _showtraceback(self, etype: type, evalue: BaseException, stb: list[str]) -> None:
        if issubclass(etype, SystemExit):  # the kernel gives IPython's advice when it raises the error again
            warnings.filterwarnings("ignore", "To exit: use")
        if self.traceback:  # of an error that did not end the cell
            sys.stderr.write("\n".join([*self.traceback, ""]))
        self.traceback = list(stb)

    def show_usage_error(self, exc: BaseException) -> None:
        """Display nothing, since the kernel raises the error again."""

    @contextlib.contextmanager
    def fresh_names(self) -> Iterator[dict[str, Any]]:
        """Provide an empty namespace as ``__main__`` for the block, and free its variables afterwards."""
        self._names = self._names or dict(self.user_ns)
        generated = generated_in(self.user_ns)  # the compiled code of a live object reads them
        self.user_ns.clear()
        self.user_ns.update(self._names)
        self.user_ns.update(generated)
        main = sys.modules["__main__"]
        sys.modules["__main__"] = self.user_module
        self.values = []
        self.traceback = []
        try:
            yield self.user_ns
        finally:
            sys.modules["__main__"] = main
            for name, value in variables_in(self.user_ns).items():
                # Modules and code stay until the next cell, since the `__del__` of a variable may need them.
                if name not in self._names and not issubclass(type(value), (ModuleType, type, FunctionType)):
                    del self.user_ns[name]
            # The last value and the frames of the last error would keep variables alive.
            self.values = []
            self.results = None
            self.last_execution_result = None
            for name in ("last_type", "last_value", "last_traceback", "last_exc"):
                vars(sys).pop(name, None)
            for formatter in (self.InteractiveTB, self.SyntaxTB):
                formatter.tb = None

    def execute(self, cell: Cell) -> BaseException | None:
        """Run a cell that a kernel has transformed to Python. Return its error, or None."""
        register_sources(self, sources_of(cell))
        self.execution_count = cell["count"]
        self.is_quiet = cell["is_quiet"]
        self.compile.next_name = cell["file"]
        self.compile.flags = cell["flags"]
        n_handlers = atexit._ncallbacks()
        with self._shown_warnings.continued():
            result = self.run_cell(cell["code"])
        if atexit._ncallbacks() > n_handlers and ("atexit" in cell["code"] or "atexit" in self.user_ns):
            self._keep_for_exit()
        error: BaseException | None = result.error_before_exec or result.error_in_exec
        if error is None and self.traceback:
            sys.stderr.write("\n".join([*self.traceback, ""]))
        return error

    def _keep_for_exit(self) -> None:
        """Give the cell's exit handlers their globals and directory. The latest handler runs first."""
        functions = [each for each in gc.get_referrers(self.user_ns) if type(each) is FunctionType]
        names = {name for each in functions for name in globals_read(each.__code__)}
        atexit.register(
            self.user_ns.update, {name: self.user_ns[name] for name in names & self.user_ns.keys()}
        )
        with contextlib.suppress(OSError):  # the cell has removed it
            atexit.register(os.chdir, Path.cwd())


def job_shell() -> JobShell:
    """Return the shell of this process, creating it on first use. The process then runs only cells."""
    if not JobShell.initialized():
        sys.argv = list(arguments.OF_KERNEL)  # what `parse_args` finds in a notebook
        config = Config()
        config.HistoryManager.enabled = False
        main = sys.modules["__main__"]
        kinds = {"displayhook_class": _Hook, "display_pub_class": _Publisher, "compiler_class": _Compiler}
        patches.install_for_cells()
        JobShell.instance(config=config, **kinds)
        sys.modules["__main__"] = main  # a new shell installs its own
    for plotting in display.PLOTTING.declared():
        plotting.draw_inline()  # the worker restores the environment after each job
    shell: JobShell = JobShell.instance()
    return shell


_reloaded_objects: dict[object, object] = {}
"""The earlier versions of reloaded functions and classes, which IPython updates at each reload."""


def reload_in_place(module: ModuleType) -> None:
    """Reload a module, and update its earlier functions and instances as ``%autoreload`` does."""
    autoreload = importlib.import_module("IPython.extensions.autoreload")
    autoreload.superreload(module, importlib.reload, _reloaded_objects)


def register_sources(shell: Any, sources: Mapping[str, CellSource]) -> None:
    """Let tracebacks and `inspect` find the text and the number of cells that ran in another process."""
    for file, source in sources.items():
        show_texts({file: source.text})
        if source.number is not None:
            getattr(shell.compile, "_filename_map", {})[file] = source.number


class _ShellSettings(TypedDict):
    """A shell's display settings and loaded extensions. `printers` are by MIME type and then by class."""

    traits: dict[str, Any]
    precision: str
    inline: dict[str, Any]
    extensions: list[str]
    printers: dict[str, dict[type, Any]]


def read_settings(shell: Any) -> dict[str, Any]:
    """Return the settings of this process and its shell, by their names in a parcel."""
    settings: dict[str, Any] = {}
    with tolerating("read the display settings of IPython"):
        settings[SHELL] = _settings_of(shell)
    for label, value in process_settings.read().items():
        settings[Kind.SETTING.name_for(label)] = value
    return settings


def apply_settings(shell: Any, values: Mapping[str, Any]) -> list[str]:
    """Apply the settings among the values of a parcel. Return a note for each problem."""
    notes = []
    if SHELL in values:
        try:
            _configure(shell, values[SHELL])
        except Exception as error:  # noqa: BLE001 - an extension or a formatter may raise anything
            notes.append(process_settings.not_applied("display settings of IPython", error))
    settings = {label_of(name): value for name, value in values.items() if Kind.SETTING.includes(name)}
    return notes + process_settings.write(settings)


def _settings_of(shell: Any) -> _ShellSettings:
    formatters = shell.display_formatter.formatters
    printers = {}
    for mime, formatter in formatters.items():
        added = {kind: printer for kind, printer in _printers_of(formatter).items() if _is_added(printer)}
        if added:
            printers[mime] = added
    loaded = shell.extension_manager.loaded
    return _ShellSettings(
        traits={name: getattr(shell, name) for name in _TRAITS},
        precision=formatters["text/plain"].float_precision,
        inline=_inline_settings(shell),
        extensions=sorted(name for name in loaded if not name.startswith(_KERNEL_EXTENSIONS)),
        printers=printers,
    )


def _printers_of(formatter: Any) -> dict[type, Any]:
    return getattr(formatter, "type_printers", {})  # a library's own formatter may be any callable


def _inline_settings(shell: Any) -> dict[str, Any]:
    # The job gets the current rcParams instead of the backend's defaults for them.
    return {name: value for name, value in shell.config.get("InlineBackend", {}).items() if name != "rc"}


def _is_added(printer: Any) -> bool:
    """Return whether a printer is not one of IPython's own."""
    try:
        return getattr(printer, "__module__", None) not in _OWN_PRINTERS
    except Exception:  # noqa: BLE001 - a proxy may raise anything
        return True


def _configure(shell: Any, settings: _ShellSettings) -> None:
    for name, value in settings["traits"].items():
        if getattr(shell, name) != value:
            setattr(shell, name, value)
    formatters = shell.display_formatter.formatters
    formatters["text/plain"].float_precision = settings["precision"]
    if settings["inline"] != _inline_settings(shell):
        shell.config.InlineBackend.update(settings["inline"])
        for each in shell.configurables:
            if type(each).__name__ == "InlineBackend":
                each.update_config(Config({"InlineBackend": settings["inline"]}))
    for name in set(settings["extensions"]) - shell.extension_manager.loaded:
        with contextlib.suppress(ImportError):  # its magics are then reported as unknown
            shell.extension_manager.load_extension(name)
    kinds = {kind for printers in settings["printers"].values() for kind in printers}
    for kind in kinds:
        for plotting in display.PLOTTING.for_module(getattr(kind, "__module__", "")):
            plotting.add_printers()  # later, they would replace the kernel's
    for mime, formatter in formatters.items():
        printers = _printers_of(formatter)
        for kind in kinds:  # a class that has a printer there is shown only in the formats that it has there
            if _is_added(printers.get(kind)):
                printers.pop(kind, None)
        printers.update(settings["printers"].get(mime, {}))

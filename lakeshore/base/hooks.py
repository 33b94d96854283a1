"""The functions of higher layers that lower layers call. Each is imported when it is called.

They let a queue start a worker, or a stream display itself in a notebook, without importing the higher layer.
``tests/typing/hook_targets.py`` has mypy check that each function accepts the calls that are declared here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from importlib import import_module
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import os
    from pathlib import Path


class _StartWorker(Protocol):
    def __call__(self, q: Any, **options: Any) -> Any: ...


class _ShowWorker(Protocol):
    def __call__(self, worker: Any, /, *, plane: Any, kind: str) -> object: ...


class _SaveNotebook(Protocol):
    def __call__(self, plane: Any, id: str, file: str | os.PathLike[str], /, *, html: bool) -> Path: ...


class _LoadVariables(Protocol):
    def __call__(
        self, plane: Any, id: str, names: tuple[str, ...], /, *, now: bool, allow_pickled: bool
    ) -> dict[str, Any]: ...


class _SubmitCell(Protocol):
    def __call__(
        self, shell: Any, plan: Any, options: Any, header: str, body: str, /, *, plane: Any, number: str
    ) -> None: ...


def _lazy(module: str, name: str) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        return getattr(import_module(f"lakeshore.{module}"), name)(*args, **kwargs)

    return call


before_reading_key: Callable[[Path, str], Path] = _lazy("outputs.writing", "before_reading")
before_writing_key: Callable[[Path, str], None] = _lazy("outputs.writing", "before_writing")
bring_back_files: Callable[[Any, list[str]], list[str]] = _lazy("cell_jobs.fetch", "bring_back_all")
discard_versions: Callable[[Any, list[str], bool], None] = _lazy("operations.left_files", "discard_versions")
ensure_thread: Callable[[Any, str], None] = _lazy("notebook.kernel_workers", "ensure_thread")
fetch_key: Callable[[str, Path], bool] = _lazy("planes.default", "fetch_key")
identify_call: Callable[[Any], list[str]] = _lazy("cell_jobs.reuse.call_identity", "identify")
joblib_backend: Callable[..., Any] = _lazy("joblib", "Backend")
keep_variables: Callable[[dict[str, Any], Any, Any], AbstractContextManager[object]]
keep_variables = _lazy("notebook.whole", "keeping")
kernel_command: Callable[[Any], None] = _lazy("kernel.client.magic", "run_in_shell")
load_on_click: Callable[[Any, Any, str], list[str]] = _lazy("cell_jobs.variables", "load_on_click")
load_pickled: Callable[[Any, Any], Any] = _lazy("functions.pickler", "loads")
load_variables: _LoadVariables = _lazy("cells.load", "variables")
pruning_files: Callable[[Any], AbstractContextManager[None]] = _lazy("shipping.own_folders.layout", "pruning")
rerun: Callable[[Any, list[str]], list[str]] = _lazy("calls.rerun", "rerun")
resuming_call: Callable[[Any, Any, Any, list[Any], dict[str, Any]], Any]
resuming_call = _lazy("cells.resume.calls.running", "ResumingCall")
save_notebook: _SaveNotebook = _lazy("notebook_jobs.saved", "save_notebook")
show_queue: Callable[[Any], object] = _lazy("notebook.panels.live_panel", "show_queue")
show_stream: Callable[[Any], object] = _lazy("notebook.panels.live_panel", "show_stream")
show_worker: _ShowWorker = _lazy("notebook.kernel_workers", "show_worker")
start_worker: _StartWorker = _lazy("worker.thread", "start_worker")
submit_whole_cell: _SubmitCell = _lazy("cell_jobs.submitted", "submit_cell")

# What a call gets and returns.
describe_parcel: Callable[[Any, Any, str, Any, Any, dict[Any, Any]], Any] = _lazy("calls.sending", "describe")
file_of_variables: Callable[[Any], str | None] = _lazy("calls.environment", "file_of_variables")
parcel_call: Callable[[Any], Any] = _lazy("calls.job", "ParcelCall")
reduce_for_process: Callable[[Any], tuple[Any, ...]] = _lazy("calls.collecting", "reduce")
after_earlier_pickles: Callable[[], None] = _lazy("calls.earlier", "after_pickles")
earlier_call: Callable[[Any], Any] = _lazy("calls.earlier", "Earlier")
has_variables: Callable[[], bool] = _lazy("calls.environment", "has_variables")
is_generator: Callable[[type], bool] = _lazy("cells.randomness", "is_generator")
opened_files: Callable[[Iterable[Any]], list[Path]] = _lazy("cells.clients.opened_files", "opened_files")
resume_option: Callable[[Any, str, dict[str, str]], Any] = _lazy("calls.sending", "resume_option")
is_seeded: Callable[[bool], bool] = _lazy("cells.randomness", "is_any_seeded")
as_variable: Callable[..., object] = _lazy("cells.call_values", "as_variable")

# The frames of a job's error.
packed_frames: Callable[[BaseException], bytes | None] = _lazy("cells.frames", "packed_frames")

# Preloading libraries.
large_modules: Callable[[], Collection[str]] = _lazy("integrations.preloadable", "large_modules")
seeders_of_imports: Callable[[], list[Callable[[], object]]]
seeders_of_imports = _lazy("integrations.preloadable", "seeders_of_imports")
variables_for: Callable[[bytes, str | None, bool], Mapping[str, str | None]]
variables_for = _lazy("cells.settings.call_variables", "changes_for")

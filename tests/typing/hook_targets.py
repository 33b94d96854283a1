"""Lets mypy check `lakeshore.base.hooks` against the real functions. It is never run."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lakeshore.base import hooks, once_hooks
    from lakeshore.calls.collecting import reduce
    from lakeshore.calls.earlier import Earlier, after_pickles
    from lakeshore.calls.environment import file_of_variables, has_variables
    from lakeshore.calls.job import ParcelCall
    from lakeshore.calls.rerun import rerun
    from lakeshore.calls.sending import describe, resume_option
    from lakeshore.cell_jobs.fetch import bring_back_all
    from lakeshore.cell_jobs.reuse.call_identity import identify
    from lakeshore.cell_jobs.submitted import submit_cell
    from lakeshore.cell_jobs.variables import load_on_click
    from lakeshore.cells.call_values import as_variable
    from lakeshore.cells.clients.opened_files import opened_files
    from lakeshore.cells.frames import packed_frames
    from lakeshore.cells.load import variables
    from lakeshore.cells.randomness import is_any_seeded, is_generator
    from lakeshore.cells.resume.calls.running import ResumingCall
    from lakeshore.cells.settings.call_variables import changes_for
    from lakeshore.functions.pickler import loads
    from lakeshore.integrations.preloadable import large_modules, seeders_of_imports
    from lakeshore.joblib import Backend
    from lakeshore.kernel.client.magic import run_in_shell
    from lakeshore.notebook.kernel_workers import ensure_thread, show_worker
    from lakeshore.notebook.panels.live_panel import show_queue, show_stream
    from lakeshore.notebook.whole import keeping
    from lakeshore.notebook_jobs.saved import save_notebook
    from lakeshore.operations.left_files import discard_versions
    from lakeshore.outputs.writing import before_reading, before_writing
    from lakeshore.planes.default import fetch_key
    from lakeshore.shipping.own_folders.layout import pruning
    from lakeshore.worker.once.values import value_of
    from lakeshore.worker.thread import start_worker

    hooks.describe_parcel = describe
    hooks.file_of_variables = file_of_variables
    hooks.after_earlier_pickles = after_pickles
    hooks.earlier_call = Earlier
    hooks.has_variables = has_variables
    hooks.is_generator = is_generator
    hooks.resume_option = resume_option
    hooks.is_seeded = is_any_seeded
    hooks.parcel_call = ParcelCall
    hooks.reduce_for_process = reduce
    hooks.as_variable = as_variable
    hooks.opened_files = opened_files
    hooks.packed_frames = packed_frames
    hooks.before_reading_key = before_reading
    hooks.before_writing_key = before_writing
    hooks.bring_back_files = bring_back_all
    hooks.discard_versions = discard_versions
    hooks.ensure_thread = ensure_thread
    hooks.fetch_key = fetch_key
    hooks.identify_call = identify
    hooks.joblib_backend = Backend
    hooks.keep_variables = keeping
    hooks.kernel_command = run_in_shell
    hooks.load_on_click = load_on_click
    hooks.load_pickled = loads
    hooks.load_variables = variables
    hooks.pruning_files = pruning
    hooks.rerun = rerun
    hooks.resuming_call = ResumingCall
    hooks.save_notebook = save_notebook
    hooks.show_queue = show_queue
    hooks.show_stream = show_stream
    hooks.show_worker = show_worker
    hooks.start_worker = start_worker
    hooks.submit_whole_cell = submit_cell
    once_hooks.value_of = value_of
    hooks.large_modules = large_modules
    hooks.seeders_of_imports = seeders_of_imports
    hooks.variables_for = changes_for

"""Everything that stored pickles refer to by name stays where it is.

A queued job, a result or a stored variable cannot be loaded once one of these names has moved. Their
``__module__`` must not change either: digests contain it, and older workers look there for what we pickle.
Add a name here when a pickle starts to refer to it, and never remove one.
"""

import importlib
import pkgutil

import pytest

PICKLED = {
    "analysis.intrinsics": "call",
    "analysis.lazy_imports": "create",
    "analysis.suspended": "Position fill",
    "cells.arrays": "fill_tensor make_array make_mapped make_tensor make_view",
    "cells.bulks.slices": "load load_array",
    "cells.bulks.transfer": "Loaded load_bulk",
    "cells.call_values": "load",
    "cells.clients.calls": "Recorded",
    "cells.clients.credentials": "resolve",
    "cells.clients.cursors": "_State create update",
    "cells.clients.idle": "ended_executor",
    "cells.clients.kinds": "blank",
    "cells.clients.places": "SentPath",
    "cells.clients.sqlite": "_Opening _State blank fill update",
    "cells.clients.tls": "create",
    "cells.devices.reducers": "make_device make_generator make_storage",
    "cells.job": "run_cell",
    "cells.module_state": "imported_function own_module reset_places set_places",
    "cells.opened.hdf5": "closed reopen",
    "cells.opened.reducers": "open_plain open_with seek",
    "cells.opened.sources": "Source",
    "cells.parcel": "Parcel",
    "cells.pickling.set_order": "Layout",
    "cells.pickling.structures": "blank complete fill",
    "cells.rebuild": "attribute_dict cell closed_file function lock module module_global set_attributes "
    "set_cell set_dict sharing_instance thread_local weak",
    "cells.request": "CellSource",
    "cells.resume.calls.stream": "Yielded",
    "cells.resume.entries.contents": "Contents",
    "cells.resume.entries.passage": "Kept",
    "cells.resume.entries.process_state": "ProcessState",
    "cells.resume.entries.records": "Entry LibraryCall",
    "cells.resume.entries.runners": "RunMagic",
    "cells.resume.files.csv_chunks": "_reopen",
    "cells.resume.files.csv_files": "_reader _writer",
    "cells.resume.files.handles": "_Raw _Text _closed_gzip _job_stream _open_buffered _open_gzip _open_raw "
    "_open_text",
    "cells.resume.files.memory_maps": "_map_again",
    "cells.resume.files.paths": "Version",
    "cells.resume.files.records": "_Records",
    "cells.resume.files.temporary": "_file _folder",
    "cells.resume.files.tensorboard": "_writer",
    "cells.resume.frameworks.aspect": "Unfinished",
    "cells.resume.frameworks.keras": "Checkpoint Progress",
    "cells.resume.frameworks.keras_objects": "fill_container ids_of indices_by_id node_keys",
    "cells.resume.frameworks.lightning": "Checkpoint Progress",
    "cells.resume.frameworks.training": "Invocation Saved",
    "cells.resume.frameworks.transformers": "Checkpoint Progress",
    "cells.resume.iterators.bars": "_blank_bar _continue_track _fill_bar",
    "cells.resume.iterators.containers": "_find_entry _look_up",
    "cells.resume.iterators.counted": "_Call _Source _call_again",
    "cells.resume.iterators.frames": "_blank _finished",
    "cells.resume.iterators.loaders": "_Epoch _History _Saved _blank _fill_without_workers _postpone",
    "cells.resume.iterators.structs": "_call _chain _choices _cycle",
    "cells.resume.iterators.wrappers": "_make",
    "cells.resume.journal.effects": "Effects",
    "cells.resume.journal.elsewhere": "_answer _finish _observe _skip",
    "cells.resume.journal.entries": "Earlier",
    "cells.resume.live": "complete rebuild",
    "cells.resume.loops.applied": "Applied",
    "cells.resume.loops.comprehensions": "Comprehension _Level",
    "cells.resume.loops.consumers": "Feed Use",
    "cells.resume.lossy": "_blank _fill _match _proxy",
    "cells.resume.modes.aspect": "_Saved",
    "cells.resume.modes.pytorch": "Saved _Autocast _Autograd _Inference",
    "cells.resume.modes.reducers": "_entered_catch_warnings _entered_errstate _entered_limiter "
    "_joblib_default",
    "cells.resume.process.addresses": "Address Address.follow",
    "cells.resume.process.attributes": "_Saved _Suspect",
    "cells.resume.process.figures": "_Open",
    "cells.resume.started": "Started",
    "cells.scripts": "Script",
    "cells.set_up.record": "Assignment Call Omission",
    "cells.trained.accelerated": "arguments_attribute loader_device process_attribute",
    "cells.trained.boosting": "load_matrix",
    "cells.trained.compiled": "decorated make_context make_script",
    "cells.trained.keras_parts": "blank",
    "cells.trained.left_behind": "LeftBehind own_value",
    "cells.trained.loops": "StoppedWorkers",
    "cells.trained.modules": "AbsentDevices device_ids hook_id",
    "cells.trained.seeds": "load_custom load_layer",
    "cells.updates": "set_array set_items set_names set_registered set_state set_tensor set_vars take_over",
    "cells.views": "view",
    "context": "WrittenKey scope",
    "executor": "_call_each",
    "functions.built_modules": "Build load member_of",
    "functions.bundles": "load_bundled",
    "functions.columns": "fill_objects load_atoms",
    "functions.iterators": "_Keys _branch _continued _within_group",
    "functions.pickler": "loads",
    "functions.reducers": "make_row make_tensor set_enum_state",
    "functions.results": "find_class",
    "functions.separate": "load_container member",
    "functions.thunk": "Options Thunk result_of thunk",
    "functions.track": "track",
    "functions.udf": "UDF _find_or_load udf",
    "functions.windows": "PosixPathHere",
    "functions.yields": "Yields",
    "integrations.boto3.clients": "new_client",
    "integrations.datasets.calls": "_Columns _Outcome",
    "integrations.duckdb.clients": "closed connect connect_to",
    "integrations.duckdb.memory": "load",
    "integrations.numpy.objects": "load_objects",
    "integrations.optuna.resume": "Trials",
    "integrations.pandas.saving": "index_with_references new_references with_references",
    "integrations.polars.saving": "load_column",
    "integrations.rdkit.pickling": "update",
    "integrations.requests.clients": "free_slots",
    "integrations.sqlalchemy.clients": "closed_connection new_connection new_engine",
    "integrations.torch.functions": "_from_array",
    "integrations.transformers.resume": "LocalProgress",
    "joblib": "Backend _Initializer _Initializer.call _fetch_result _run",
    "kernel.host.job": "keep_kernel",
    "kernel.process.job_setup": "_Choice",
    "kernel.saving.cell_session": "StoredPosition",
    "kernel.saving.image": "Facts",
    "kernel.saving.leftovers": "_Exit _ended_executor _ended_pool _ended_thread _new_process",
    "kernel.saving.shell_state": "_Autoreload _Facts _Hooks _LostResult",
    "kernel.saving.unloaded": "Unloaded",
    "notebook.tables": "Record",
    "notebook.whole": "settle start",
    "notebook_jobs.job": "Notebook notebook_job",
    "notebook_jobs.parameters": "Code",
    "patching": "_Mark",
    "planes.default": "default_plane",
    "pools.batch": "on_copies",
    "pools.items": "_kept",
    "pools.mapped": "copy_of_mapped open_mapped",
    "pools.shared_values": "shared_value",
    "shipping.traces": "Traces",
    "tracking.reads": "Recorded",
    "tracking.stamps": "FileUse Stamp",
    "wire.codecs": "_decode_result_of load_pickle",
    "wire.parcel_records": "Record",
    "wire.paths": "load_unless_used load_with_drive",
    "worker.patches": "OutputStream OutputStream.write _clear",
}
LOOKED_UP = {
    "base.processes.identity": "exists",  # by a job function of the tests
    "cells.generators": "GENERATORS",  # by the code of a seeded `submit --cell`
    "context": "run",
    "joblib": "_shared_value",
    "notebook_jobs.relay": "attach",  # by the start-up file of a notebook job's kernel
    "planes.workers": "exists",  # the earlier name of `identity.exists`
}


def pairs(table):
    return [(f"lakeshore.{module}", name) for module, names in table.items() for name in names.split()]


@pytest.mark.parametrize(("module", "name"), pairs(PICKLED))
def test_it_is_defined_where_pickles_look_for_it(module, name):
    found = pkgutil.resolve_name(f"{module}:{name}")
    assert (found.__module__, found.__qualname__) == (module, name)


@pytest.mark.parametrize(("module", "name"), pairs(LOOKED_UP))
def test_it_can_be_imported(module, name):
    assert hasattr(importlib.import_module(module), name)

"""Everything that stored pickles refer to by name can still be found.

A queued job, a result or a stored variable cannot be loaded without these names. Add a name here when a
pickle starts to refer to it, and never remove one. To move one, add a row to `lakeshore.stored_names`.
"""

import json
import pickle
import subprocess
import sys

import pytest
from released.releases import PINNED, ROOT

from lakeshore.stored_names import MOVES

PICKLED = {
    "analysis.intrinsics": "call",
    "analysis.lazy_imports": "create",
    "analysis.suspended": "Position fill",
    "cells.arrays": "fill_tensor make_array make_mapped make_object_view make_tensor make_view",
    "cells.bulks.slices": "load load_array",
    "cells.bulks.transfer": "Loaded load_bulk",
    "cells.call_settings.own_classes": "of_job",
    "cells.call_classes": "fill find skeleton",
    "cells.call_values": "incomplete lack_classes load",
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
    "integrations.tensorboard.clients": "new_suffix",
    "integrations.torch.functions": "_from_array",
    "integrations.torch.tensors": "make_memory",
    "integrations.transformers.resume": "LocalProgress",
    "integrations.triton.pickling": "decorate",
    "joblib": "Backend _Initializer _Initializer.call _fetch_result _run _run_tasks",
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
FIELDS = json.loads((PINNED / "pickled_fields.json").read_text("utf-8"))
"""The fields that stored instances have, of those classes above that are named tuples or have slots."""


def pairs(table):
    return [(f"lakeshore.{module}", name) for module, names in table.items() for name in names.split()]


def loaded(module, name):
    return pickle.loads(b"\x80\x04c" + f"{module}\n{name}\n.".encode())


@pytest.mark.parametrize(("module", "name"), pairs(PICKLED))
def test_a_pickle_finds_it_and_it_can_be_pickled_again(module, name):
    found = loaded(module, name)
    assert pickle.loads(pickle.dumps(found)) is found
    assert found.__module__ != module or found.__qualname__ == name
    is_redirected = any(f"{module}.".startswith(f"lakeshore.{move.old}.") for move in MOVES if not move.names)
    assert found.__module__ == module or is_redirected


@pytest.mark.parametrize(("module", "name"), pairs(LOOKED_UP))
def test_code_finds_it(module, name):
    assert loaded(module, name) is not None


@pytest.mark.parametrize("name", FIELDS)
def test_a_class_still_takes_the_fields_of_its_stored_instances(name):
    kind, stored = loaded(*f"lakeshore.{name}".split(":")), tuple(FIELDS[name].split())
    if issubclass(kind, tuple):  # it is pickled by position, so a new field needs a default
        assert kind._fields[: len(stored)] == stored
        assert set(kind._fields[len(stored) :]) <= set(kind._field_defaults)
    else:
        assert set(stored) <= set(kind.__slots__)


def test_the_table_only_moves_listed_names():
    moved = {(f"lakeshore.{move.old}", old) for move in MOVES for old, _ in move.pairs()}
    assert moved
    assert moved <= {*pairs(PICKLED), *pairs(LOOKED_UP)}


def test_the_name_of_a_moved_module_is_not_reused():
    def has_file(module):
        path = ROOT.joinpath("lakeshore", *module.split("."))
        return path.with_suffix(".py").exists() or (path / "__init__.py").exists()

    assert all(has_file(move.new) for move in MOVES)
    assert not [move.old for move in MOVES if not move.names and has_file(move.old)]


@pytest.mark.slow
def test_each_old_module_works_as_the_first_import():
    """Otherwise an earlier test may have imported the modules in a more convenient order."""
    program = f"""
import importlib, sys
for module, name in {sorted(dict(pairs({move.old: move.names.partition("=")[0] for move in MOVES})).items())}:
    for loaded in [each for each in sys.modules if each.startswith("lakeshore")]:
        del sys.modules[loaded]
    sys.meta_path[:] = [each for each in sys.meta_path if "lakeshore" not in getattr(each, "__module__", "")]
    assert getattr(importlib.import_module(module), name).__module__ == module
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr

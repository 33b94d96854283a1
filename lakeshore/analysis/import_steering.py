"""Finds code whose effect may depend on whether a library has already been imported.

Libraries read environment variables while they are imported, and some modules must come before a library. An
import may also reset a logger's level or warning filters. A false alarm only costs time, so a use of the
environment counts unless it is recognized as harmless.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Collection, Sequence
from dis import Instruction
from types import CodeType
from typing import Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_standard_or_ours
from lakeshore.analysis.parsing import compile_source

_ENVIRONMENTS: Final = frozenset({"environ", "environb", "os.environ"})
_READERS: Final = frozenset({"get", "copy", "items", "keys", "values"})
_WRITERS: Final = frozenset({"putenv", "unsetenv", "load_dotenv", "setup_root", "setdlopenflags"})
_RUNNERS: Final = frozenset(
    {"run_path", "run_module", "run_line_magic", "run_cell_magic", "exec", "exec_module", "load_module"}
)
"""Functions that run code which cannot be examined."""
_PREPARES: Final = re.compile(r"simplefilter|setLevel|sched_setaffinity|cpu_affinity|addsitedir")
"""Names of functions whose effect an import that follows them may use or undo."""
_PREPARING_SIGNS: Final = re.compile(rf"{_PREPARES.pattern}|filterwarnings|sys\.path".encode())
_READ_LATER: Final = re.compile(
    r"PATH|PYTHON(PATH|HASHSEED)|(DY)?LD_LIBRARY_PATH"  # only new processes read these
    r"|CUBLAS_WORKSPACE_CONFIG|CUDA_(VISIBLE_DEVICES|DEVICE_ORDER|LAUNCH_BLOCKING)"  # at a GPU's first use
    r"|MASTER_(ADDR|PORT)|PL_GLOBAL_SEED|TOKENIZERS_PARALLELISM|WANDB_\w+|QT_\w+"
)
"""The commonly assigned variables that no preloaded library reads during its import."""
_SIGNS: Final = re.compile("|".join(sorted({"environ", *_WRITERS, *_RUNNERS})).encode())
_CACHED: Final = 4096


@functools.lru_cache(maxsize=_CACHED)
def code_steers(code: CodeType) -> bool:
    """Return whether the user's code, or the code within it, may change how a library is imported."""
    codes = bytecode.all_codes(code)
    has_runner = any(not _RUNNERS.isdisjoint(each.co_names) for each in codes)
    return has_runner or any(map(_sets_variables, codes)) or any(map(_prepares_import, codes))


@functools.lru_cache(maxsize=_CACHED)
def source_steers(source: bytes) -> bool:
    """Like `code_steers`, for the source of one of the user's modules."""
    sign = _PREPARING_SIGNS.search(source)
    may_prepare = sign is not None and source.rfind(b"import ") > sign.start()
    code = compile_source(source) if may_prepare or _SIGNS.search(source) else None
    return code is not None and code_steers(code)


def import_steers(source: bytes, libraries: Collection[str]) -> bool:
    """Return whether the import of a module sets variables, or asks whether one of `libraries` is loaded."""
    may_ask = b"sys.modules" in source and any(name.encode() in source for name in libraries)
    code = compile_source(source) if may_ask or b"environ" in source or b"putenv" in source else None
    if code is None:
        return False
    codes = _run_by_import(code)
    if any(map(_sets_variables, codes)):
        return True
    asks = any("modules" in each.co_names for each in codes)
    return asks and any(_names_any(each, libraries) for each in codes)


def _run_by_import(module: CodeType) -> list[CodeType]:
    """Return the top level of a module, and the functions of that module which it leads to."""
    functions = {each.co_name: each for each in bytecode.inner_codes(module)}
    reached = [module]
    for code in reached:  # the list grows in this loop
        called = bytecode.arguments_of([code], bytecode.GLOBAL_LOADS)
        found = [functions.pop(name) for name in called if name in functions]
        unnamed = [each for each in bytecode.inner_codes(code) if each.co_name.startswith("<")]
        reached += [*found, *unnamed]
    return reached


def _names_any(code: CodeType, libraries: Collection[str]) -> bool:
    groups = (each if type(each) in (tuple, frozenset) else (each,) for each in code.co_consts)
    return any(type(text) is str and text in libraries for group in groups for text in group)


def _prepares_import(code: CodeType) -> bool:
    """Return whether `code` itself imports a library after it has set the import path or the like."""
    steps = bytecode.instructions(code)
    imports = (n for n, step in enumerate(steps) if step.opname == "IMPORT_NAME")
    last = max((n for n in imports if not is_standard_or_ours(steps[n].argval)), default=0)
    used = [step.argval for step in steps[:last] if step.opname.startswith("LOAD_")]
    words = [each for each in used if type(each) is str]
    # The top level of a module has already changed the notebook's path, which the job gets.
    changes_path = bytecode.is_function(code) and ("sys", "path") in itertools.pairwise(words)
    raises_warnings = {"filterwarnings", "error"}.issubset(words)
    return changes_path or raises_warnings or any(map(_PREPARES.search, words))


def _sets_variables(code: CodeType) -> bool:
    """Return whether `code` itself may set an environment variable that an import reads."""
    if not _WRITERS.isdisjoint(code.co_names):
        return True
    if _ENVIRONMENTS.isdisjoint(code.co_names) and _ENVIRONMENTS.isdisjoint(code.co_consts):
        return False
    steps = [step for step in bytecode.instructions(code) if step.opname != "PUSH_NULL"]
    uses = (n for n, step in enumerate(steps) if type(step.argval) is str and step.argval in _ENVIRONMENTS)
    return not all(_is_harmless(steps[n], steps[n + 1 : n + 3]) for n in uses)


def _is_harmless(use: Instruction, following: Sequence[Instruction]) -> bool:
    """Return whether a use of the environment only reads it, or assigns a variable in `_READ_LATER`."""
    if use.opname == "IMPORT_FROM":
        return bool(following[0].argval == use.argval)  # the uses of another name would go unnoticed
    if use.opname in ("STORE_NAME", "STORE_GLOBAL", "STORE_FAST"):
        return True
    if len(following) < 2 or not use.opname.startswith("LOAD_") or use.opname == "LOAD_CONST":
        return False
    first, second = following
    if first.opname in ("CONTAINS_OP", "GET_ITER", "DICT_UPDATE"):
        return True
    if first.opname in bytecode.ATTRIBUTE_LOADS:
        return first.argval in _READERS or (first.argval == "setdefault" and _is_read_later(second))
    if second.opname == "STORE_SUBSCR":
        return _is_read_later(first)
    return second.opname == "BINARY_SUBSCR" or (second.opname, second.argrepr) == ("BINARY_OP", "[]")


def _is_read_later(step: Instruction) -> bool:
    return step.opname == "LOAD_CONST" and _READ_LATER.fullmatch(str(step.argval)) is not None

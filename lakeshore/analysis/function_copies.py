"""Compiles copies of a user's function with other statements, and reads the variables of their frames."""

from __future__ import annotations
import __future__

import ast
import contextlib
import dis
import functools
import inspect
import linecache
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from types import CellType, CodeType, FrameType, FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.bytecode import nested_codes, suspends
from lakeshore.analysis.parsing import compile_tree, try_to_compile, without_warnings
from lakeshore.analysis.syntax import first_line_of, parsed
from lakeshore.analysis.tree_copies import copy_of

_FUTURES: Final = __future__.annotations.compiler_flag
_LOCALS: Final = "__lakeshore_locals__"


class Definition(NamedTuple):
    """The source of a function, and the name of the innermost class around it, which mangles its names."""

    code: CodeType
    node: ast.FunctionDef
    class_name: str | None


def definition_of(code: CodeType, names: dict[str, Any], *, may_yield: bool = False) -> Definition | None:
    """Return the definition of an ordinary function with the globals `names`, or None if it is unknown.

    With `may_yield`, that includes a generator function which has no ``yield from``.
    """
    if suspends(code) and not (may_yield and _only_yields(code)):
        return None
    # `super()` needs the first parameter, which a resumed copy lacks if that is a closure's variable.
    if "__class__" in code.co_freevars and not set(code.co_varnames[:1]).isdisjoint(code.co_cellvars):
        return None
    text = "".join(linecache.getlines(code.co_filename, names))
    found = _find(code, text)
    # The cache may return the definition of an equal code object with another file name.
    return None if found is None else found._replace(code=code)


def _only_yields(code: CodeType) -> bool:
    is_generator = code.co_flags & inspect.CO_GENERATOR
    return bool(is_generator) and all(each.opname != "SEND" for each in dis.get_instructions(code))


@functools.lru_cache(maxsize=256)
def _find(code: CodeType, text: str) -> Definition | None:
    statements = parsed(text)
    for statement in statements:
        for node, class_name in _functions_in(statement, None):
            if node.name != code.co_name or first_line_of(node) != code.co_firstlineno:
                continue
            # The file may have been edited since. IPython compiles each statement by itself.
            if _compiles_to([statement], code) or _compiles_to(statements, code):
                return Definition(code, node, class_name)
    return None


def _functions_in(node: ast.AST, class_name: str | None) -> Iterator[tuple[ast.FunctionDef, str | None]]:
    if isinstance(node, ast.FunctionDef):
        yield node, class_name
    if isinstance(node, ast.ClassDef):
        class_name = node.name
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from _functions_in(child, class_name)


def _compiles_to(statements: list[ast.stmt], code: CodeType) -> bool:
    compiled = try_to_compile(ast.Module(statements, []), code.co_flags & _FUTURES)
    return compiled is not None and code in nested_codes(compiled)  # the comparison ignores file names


def _compile(statements: list[ast.stmt], like: CodeType) -> CodeType:
    with without_warnings():  # they were shown when the function was defined
        return compile_tree(ast.Module(statements, []), like.co_flags & _FUTURES, like.co_filename)


def for_resuming(definition: Definition, variables: Collection[str], shared: Collection[str]) -> Definition:
    """Return a definition without parameters, for a call that has these local `variables` and `shared` cells.

    The first parameter stays if ``super()`` may need it.
    """
    code = definition.code
    node = copy_of(definition.node)
    is_method = "__class__" in code.co_freevars
    node.args = _arguments([name for name in code.co_varnames[:is_method] if name in variables])
    _remove_annotations(node.body, shared)
    return definition._replace(node=node)


def _remove_annotations(nodes: list[Any], names: Collection[str]) -> None:
    for node in nodes:
        if isinstance(node, ast.AnnAssign) and getattr(node.target, "id", None) in names:
            node.simple = 0  # a name with an annotation cannot be declared `nonlocal`
        elif not isinstance(node, (ast.ClassDef, ast.FunctionDef)):
            _remove_annotations(list(ast.iter_child_nodes(node)), names)


def _arguments(names: Collection[str]) -> ast.arguments:
    return ast.arguments([], [ast.arg(name) for name in names], None, [], [], None, [])


def _without_values(given: ast.arguments) -> ast.arguments:
    """Return new parameters without defaults and annotations, which belong to the function object."""
    new = _arguments([each.arg for each in given.args])
    new.posonlyargs = [ast.arg(each.arg) for each in given.posonlyargs]
    new.kwonlyargs = [ast.arg(each.arg) for each in given.kwonlyargs]
    new.kw_defaults = [None for _ in given.kwonlyargs]
    new.vararg = given.vararg and ast.arg(given.vararg.arg)
    new.kwarg = given.kwarg and ast.arg(given.kwarg.arg)
    return new


def compile_copy(
    definition: Definition,
    statements: list[ast.stmt],
    slot: str,
    releasing: str,
    variables: Collection[str] = (),
    shared: Collection[str] = (),
) -> CodeType:
    """Return the code of a copy with these statements. It may raise `SyntaxError` if they nest too deeply.

    Parameters
    ----------
    slot : str
        An assignment target. While the copy runs, it has a function whose `cells_of` are those of the frame.
    releasing : str
        An expression for a context manager that frees `slot`.
    variables : collection of str
        The local variables that the copy first assigns, from the list in `slot`.
    shared : collection of str
        The variables that become free ones. Functions that an earlier attempt has defined in this call
        refer to their cells.
    """
    code = definition.code
    captured = ", ".join((*code.co_cellvars, *code.co_freevars))
    declaration = f"nonlocal {', '.join(shared)}" if shared else "pass"
    assignment = f"[{', '.join(variables)}] = {slot}" if variables else "pass"
    shares_locals = sys.version_info < (3, 13) and not {"locals", "vars"}.isdisjoint(code.co_names)
    kept = f"*, {_LOCALS}=__import__('sys')._getframe().f_locals" if shares_locals else ""
    start = f"{declaration}\n{assignment}\n{slot} = lambda {kept}: ({captured})\nwith {releasing}: pass"
    body: Any = on_first_line(start, code)
    body[-1].body = statements
    return compile_with(definition, body, shared)


def on_first_line(source: str, code: CodeType) -> list[ast.stmt]:
    """Parse statements, and give all of their nodes the first line of a function."""
    line = code.co_firstlineno
    place = ast.Pass(lineno=line, end_lineno=line, col_offset=0, end_col_offset=0)
    tree = ast.parse(source)
    for node in ast.walk(tree):
        ast.copy_location(node, place)
    return tree.body


def compile_with(
    definition: Definition, statements: list[ast.stmt], shared: Collection[str] = ()
) -> CodeType:
    """Return the code of a function with other statements. The `shared` variables become free ones."""
    code = definition.code
    # The outer function provides the free variables. Declaring the copy as a global, under a name that need
    # not be an identifier, gives the functions that it defines their usual qualified names.
    free = ", ".join({*code.co_freevars, *shared})
    outer: Any = on_first_line(f"def __outer__({free}):\n global copy\n def copy(): pass", code)[0]
    declared, function = outer.body
    function.args = _without_values(definition.node.args)
    for node in ast.walk(function.args):
        ast.copy_location(node, function)
    declared.names = [code.co_qualname]
    function.name = code.co_qualname
    function.body = statements
    if definition.class_name is not None:
        around: Any = ast.parse(f"class {definition.class_name}: pass").body[0]
        around.body = [outer]
        outer = around
    compiled = _compile([outer], code)
    found = next(each for each in nested_codes(compiled) if each.co_name == code.co_qualname)
    return found.replace(co_name=code.co_name, co_qualname=code.co_qualname)


def cells_of(function: FunctionType) -> dict[str, CellType]:
    """Return the cells of a function's closure, by name."""
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def function_of(code: CodeType, names: dict[str, Any], cells: Mapping[str, CellType]) -> FunctionType:
    """Return a function with the globals `names`, and with those of the `cells` that its code needs."""
    return FunctionType(code, names, closure=tuple(cells[name] for name in code.co_freevars))


def captured_in(elements: list[ast.expr], clauses: list[ast.comprehension]) -> tuple[str, ...]:
    """Return the variables of a comprehension with these parts that the functions within it refer to."""
    first = ast.comprehension(clauses[0].target, ast.Constant(None), clauses[0].ifs, 0)
    generator = ast.GeneratorExp(ast.Tuple(elements, ast.Load()), [first, *clauses[1:]])
    tree = ast.fix_missing_locations(ast.Module([ast.Expr(generator)], []))
    compiled = try_to_compile(tree)
    if compiled is None:  # the user gets the error from the original
        return ()
    return next(nested_codes(compiled)).co_cellvars


@contextlib.contextmanager
def keeping_locals(slots: Iterable[object]) -> Iterator[None]:
    """Undo what `locals_of` does to the frames of running copies, given the values of their slots.

    Before Python 3.13, it overwrites the very dict that the function may have got from ``locals()``.
    """
    defaults = (each.__kwdefaults__ or {} for each in slots if type(each) is FunctionType)
    kept = [(each[_LOCALS], dict(each[_LOCALS])) for each in defaults if _LOCALS in each]
    try:
        yield
    finally:
        for live, before in kept:
            live.clear()
            live.update(before)


def locals_of(frame: FrameType, without: Collection[str] = ()) -> dict[str, Any]:
    """Return the parameters and local variables of a running function that are set.

    Python 3.13.0 can crash if the variable of a running comprehension is read, so pass these as `without`.
    """
    code = frame.f_code
    live = frame.f_locals
    # A debugger, or `exec` before Python 3.13, may have added other names.
    variables = {name: live[name] for name in code.co_varnames if name not in without and name in live}
    if type(live) is dict and sys.gettrace() is None:
        for name in (*variables, *without, *code.co_cellvars, *code.co_freevars):
            live.pop(name, None)  # before Python 3.13, this copy would keep the values alive
    return variables

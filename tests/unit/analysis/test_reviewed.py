"""A new Python fails these tests until someone has reviewed its syntax and its instructions.

For a node or a field, read the rewriters in ``cells/resume/`` and ``notebook/submit/``, and then add it to
``analysis/known_syntax.py``. For an instruction, read the modules of ``analysis/`` that name instructions.
"""

import ast
import dis
import itertools
import re

from lakeshore.analysis import bytecode, known_syntax
from lakeshore.cells.resume.rewrite import rewrite

INSTRUCTIONS = """
    ANNOTATIONS_PLACEHOLDER ASYNC_GEN_WRAP BEFORE_ASYNC_WITH BEFORE_WITH BINARY_OP BINARY_SLICE BINARY_SUBSCR
    BUILD_CONST_KEY_MAP BUILD_INTERPOLATION BUILD_LIST BUILD_MAP BUILD_SET BUILD_SLICE BUILD_STRING
    BUILD_TEMPLATE BUILD_TUPLE CACHE CALL CALL_FUNCTION_EX CALL_INTRINSIC_1 CALL_INTRINSIC_2 CALL_KW
    CHECK_EG_MATCH CHECK_EXC_MATCH CLEANUP_THROW COMPARE_OP CONTAINS_OP CONVERT_VALUE COPY COPY_FREE_VARS
    DELETE_ATTR DELETE_DEREF DELETE_FAST DELETE_GLOBAL DELETE_NAME DELETE_SUBSCR DICT_MERGE DICT_UPDATE
    END_ASYNC_FOR END_FOR END_SEND ENTER_EXECUTOR EXIT_INIT_CHECK EXTENDED_ARG FORMAT_SIMPLE FORMAT_VALUE
    FORMAT_WITH_SPEC FOR_ITER GET_AITER GET_ANEXT GET_AWAITABLE GET_ITER GET_LEN GET_YIELD_FROM_ITER
    IMPORT_FROM IMPORT_NAME IMPORT_STAR INTERPRETER_EXIT IS_OP JUMP JUMP_BACKWARD JUMP_BACKWARD_NO_INTERRUPT
    JUMP_FORWARD JUMP_IF_FALSE JUMP_IF_FALSE_OR_POP JUMP_IF_TRUE JUMP_IF_TRUE_OR_POP JUMP_NO_INTERRUPT
    KW_NAMES LIST_APPEND LIST_EXTEND LIST_TO_TUPLE LOAD_ASSERTION_ERROR LOAD_ATTR LOAD_BUILD_CLASS
    LOAD_CLASSDEREF LOAD_CLOSURE LOAD_COMMON_CONSTANT LOAD_CONST LOAD_DEREF LOAD_FAST LOAD_FAST_AND_CLEAR
    LOAD_FAST_BORROW LOAD_FAST_BORROW_LOAD_FAST_BORROW LOAD_FAST_CHECK LOAD_FAST_LOAD_FAST
    LOAD_FROM_DICT_OR_DEREF LOAD_FROM_DICT_OR_GLOBALS LOAD_GLOBAL LOAD_LOCALS LOAD_METHOD LOAD_NAME
    LOAD_SMALL_INT LOAD_SPECIAL LOAD_SUPER_ATTR LOAD_SUPER_METHOD LOAD_ZERO_SUPER_ATTR LOAD_ZERO_SUPER_METHOD
    MAKE_CELL MAKE_FUNCTION MAP_ADD MATCH_CLASS MATCH_KEYS MATCH_MAPPING MATCH_SEQUENCE NOP NOT_TAKEN
    POP_BLOCK POP_EXCEPT POP_ITER POP_JUMP_BACKWARD_IF_FALSE POP_JUMP_BACKWARD_IF_NONE
    POP_JUMP_BACKWARD_IF_NOT_NONE POP_JUMP_BACKWARD_IF_TRUE POP_JUMP_FORWARD_IF_FALSE POP_JUMP_FORWARD_IF_NONE
    POP_JUMP_FORWARD_IF_NOT_NONE POP_JUMP_FORWARD_IF_TRUE POP_JUMP_IF_FALSE POP_JUMP_IF_NONE
    POP_JUMP_IF_NOT_NONE POP_JUMP_IF_TRUE POP_TOP PRECALL PREP_RERAISE_STAR PRINT_EXPR PUSH_EXC_INFO PUSH_NULL
    RAISE_VARARGS RERAISE RESERVED RESUME RETURN_CONST RETURN_GENERATOR RETURN_VALUE SEND SETUP_ANNOTATIONS
    SETUP_CLEANUP SETUP_FINALLY SETUP_WITH SET_ADD SET_FUNCTION_ATTRIBUTE SET_UPDATE STORE_ATTR STORE_DEREF
    STORE_FAST STORE_FAST_LOAD_FAST STORE_FAST_MAYBE_NULL STORE_FAST_STORE_FAST STORE_GLOBAL STORE_NAME
    STORE_SLICE STORE_SUBSCR SWAP TO_BOOL TRACE_RECORD UNARY_INVERT UNARY_NEGATIVE UNARY_NOT UNARY_POSITIVE
    UNPACK_EX UNPACK_SEQUENCE WITH_EXCEPT_START YIELD_VALUE
"""
OPTIONAL_PARTS = """
    AnnAssign.value Assert.msg DictComp.value ExceptHandler.type FormattedValue.format_spec
    AsyncFunctionDef.returns FunctionDef.returns Interpolation.format_spec ParamSpec.default_value Raise.cause
    Raise.exc Return.value Slice.lower Slice.step Slice.upper TypeVar.bound TypeVar.default_value
    TypeVarTuple.default_value Yield.value arg.annotation match_case.guard withitem.optional_vars
"""


def node_types():
    """Return the concrete types, whose docstrings are their rules in the grammar."""
    classes = [each for each in vars(ast).values() if isinstance(each, type) and issubclass(each, ast.AST)]
    return [each for each in classes if re.fullmatch(rf"{each.__name__}(\(.*\))?", each.__doc__ or "")]


def test_each_instruction_was_reviewed():
    assert {name.removeprefix("INSTRUMENTED_") for name in dis.opmap} - {*INSTRUCTIONS.split()} <= {
        "INSTRUCTION",
        "LINE",
    }


def test_each_node_and_field_was_reviewed():
    assert len(node_types()) > 90
    assert {each.__name__ for each in node_types()} - known_syntax.NODES == set()
    assert {name for each in node_types() for name in each._fields} - known_syntax.FIELDS == set()


def test_each_expression_that_may_be_absent_was_reviewed():
    found = {
        f"{each.__name__}.{name}"
        for each in node_types()
        for name in re.findall(r"expr\? (\w+)", each.__doc__)
    }
    assert found - {*OPTIONAL_PARTS.split()} == set()


def test_a_statement_with_unknown_syntax_is_not_rewritten():
    class Pipe(ast.expr):
        _fields = ("value",)

    known, with_node, with_field = ast.parse("a = [f(x) for x in xs]\n" * 2 + "for x in xs: f(x)").body
    with_node.value.elt = Pipe(with_node.value.elt)
    with_field._fields = (*with_field._fields, "is_parallel")
    with_field.is_parallel = 1
    statements = rewrite([known, with_node, with_field], 0, itertools.count(), None).statements
    assert known not in statements
    assert with_node in statements
    assert with_field in statements


def test_an_unknown_instruction_with_a_name_may_read_a_global():
    steps = dis.get_instructions(compile("rate", "<cell>", "eval"))
    unknown = next(step for step in steps if step.argval == "rate")._replace(opname="LOAD_SOMEHOW")
    assert bytecode._normalized(unknown).opname in bytecode.GLOBAL_LOADS

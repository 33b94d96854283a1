"""Finds what compiled code assigns or imports. Decoding is slow, so the raw opcodes are searched first."""

from __future__ import annotations

from opcode import opmap
from types import CodeType, FrameType

from lakeshore.analysis.bytecode import all_codes, arguments_of


def _codes_with(code: CodeType, instruction: str) -> list[CodeType]:
    return [each for each in all_codes(code) if opmap[instruction] in each.co_code[::2]]


def attributes_assigned(code: CodeType) -> frozenset[str]:
    """Return the attributes that code, or the code within it, assigns on any object."""
    return frozenset(arguments_of(_codes_with(code, "STORE_ATTR"), ("STORE_ATTR",)))


def assigns_items(code: CodeType) -> bool:
    """Return whether code, or the code within it, has an assignment such as ``table[key] = value``."""
    return bool(_codes_with(code, "STORE_SUBSCR"))


def constants_of(code: CodeType) -> list[object]:
    """Return the constants of code, and of the code within it."""
    return [constant for each in all_codes(code) for constant in each.co_consts]


def globals_at_top_level(module: CodeType) -> frozenset[str]:
    """Return the globals that the top level of a module assigns."""
    return frozenset(arguments_of([module], ("STORE_NAME", "STORE_GLOBAL")))


def is_at_import(frame: FrameType) -> bool:
    """Return whether a frame is running an import statement."""
    return frame.f_code.co_code[frame.f_lasti] == opmap["IMPORT_NAME"]

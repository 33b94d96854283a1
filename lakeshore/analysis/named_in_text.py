"""Finds the variables that a library may look up because a string names them: in SQL, or in an expression."""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterable
from typing import Final

from lakeshore.analysis.parsing import WORD, parse_source
from lakeshore.analysis.scopes import loads

_QUERY: Final = re.compile(
    r"(^|[(;])\s*(select|describe|summarize|(un)?pivot)\b|\bas\s+select\b|\A\s*(from|copy)\s",
    re.IGNORECASE | re.MULTILINE,
)
_STATEMENT: Final = re.compile(r"\b(from|join|describe|summarize|(un)?pivot|copy)\s", re.IGNORECASE)
_TABLE: Final = re.compile(
    r"""(?:\b(?:from|join|describe|summarize|(?:un)?pivot|copy|using)\s|,)[\s("'`]*(\w*)([{%?$]|\Z)?""",
    re.IGNORECASE,
)
"""Matches the name of a table, and the end of the string or the field from which code may complete it."""
_LOCAL_NAME: Final = re.compile(r"@([^\W\d]\w*)")
_OPERATOR: Final = re.compile(r"[-+*/<>=&|(]")
_LONGEST_FORMULA: Final = 1000


def tables_in(texts: Collection[str], variables: Collection[str]) -> set[str] | None:
    """Return the variables that SQL among these strings may read as tables, or None if there is no SQL."""
    if not any(map(_QUERY.search, texts)):
        return None
    tables = set()
    for text in texts:  # an f-string or a sum of strings splits a query into several
        start = _STATEMENT.search(text)
        for match in _TABLE.finditer(text, start.start()) if start else ():
            name, opening = match.groups()
            tables.add(name)
            if opening is None:
                continue
            # As in f"from {table}" or f"from sales_{year}". Another string may have the rest of the name.
            tables.update(texts)
            if name.endswith("_") or (name and name not in variables):
                tables.update(each for each in variables if each.startswith(name))
    return tables.intersection(variables)


def evaluated_in(texts: Iterable[str], variables: Collection[str]) -> set[str]:
    """Return the variables in the strings that look like an expression or a formula, or a piece of one."""
    names: set[str] = set()
    for text in texts:
        if len(text) >= _LONGEST_FORMULA:
            continue
        words = {word for word in WORD.findall(text) if word in variables}
        if not words:
            continue
        if "~" in text:  # it separates the sides of a formula
            names |= words
        names.update(words.intersection(_LOCAL_NAME.findall(text)))  # pandas marks variables with "@"
        if _OPERATOR.search(text) and "\\" not in text:
            tree = parse_source(text.replace("@", "").strip(" \n+*:"))
            names.update(words.intersection(loads(tree) if tree else ()))
    return names


def annotated_in(tree: ast.AST) -> set[str]:
    """Return the words in the annotations of some code, which `typing.get_type_hints` may evaluate."""
    words = set()
    for node in ast.walk(tree):
        annotation = getattr(node, "annotation", None) or getattr(node, "returns", None)
        if annotation is not None:
            words.update(WORD.findall(ast.unparse(annotation)))
    return words

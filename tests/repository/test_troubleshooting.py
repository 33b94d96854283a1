"""The troubleshooting page quotes messages that the product really prints, in alphabetical order."""

import ast
import re
from pathlib import Path

from support.guide import guide_page

ROOT = Path(__file__).parents[2]
PAGE = guide_page("troubleshooting.md")
MESSAGES = PAGE.partition("\n## Messages\n")[2].partition("\n## ")[0]
HEADINGS = re.findall(r"^### (.+)$", MESSAGES, re.MULTILINE)
PLACEHOLDER = re.compile(r"\b(?:[A-Z]{2,}|N)\b")
"""A word in capitals stands for a part of a message that varies."""
ASSEMBLED = {
    "a plain cell also calls `hash`": ["a plain cell TEXT also calls hash"],
    "a plain cell also uses the order of NAME": ["a plain cell TEXT also uses the order of"],
    "NAME still holds the old object, which could not be updated in place": [
        "still VERB the old object, which",
        "could not be updated in place",
    ],
    "the variables were saved by Python VERSION": ["which cannot load them", "were saved by Python"],
}
"""The messages that are put together from several strings, with the fixed parts from each module."""
OF_LIBRARIES = ["Trying to resize storage that is not resizable"]
"""The messages that come from other packages."""


def strings_of(path: Path) -> str:
    """Return the string literals of a module, without its docstrings and backticks."""
    nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    values = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return "\n".join(value for value in values if isinstance(value, str)).replace("`", "")


def is_printed(message: str, sources: list[str]) -> bool:
    """Return whether one source file has all the fixed parts of a message."""
    parts = [part.strip(" .,") for part in PLACEHOLDER.split(message.replace("`", ""))]
    return any(all(part in source for part in parts) for source in sources)


def test_each_quoted_message_occurs_in_the_source():
    scripts = (ROOT / "widgets/lakeshore_widgets/labextension/lib").glob("*.js")
    sources = [path.read_text("utf-8") for path in scripts]
    sources += map(strings_of, (ROOT / "lakeshore").rglob("*.py"))
    prose = re.sub(r"```.*?```|`[^`]*`", "", MESSAGES, flags=re.DOTALL)
    quotations = [" ".join(text.split()) for text in re.findall(r'"([^"]+)"', prose)]
    assert HEADINGS and quotations
    assert not is_printed("the job used FILE, but nobody prints this", sources)
    ours = [message for message in HEADINGS + quotations if message not in OF_LIBRARIES]
    messages = [part for message in ours for part in ASSEMBLED.get(message, [message])]
    assert [message for message in messages if not is_printed(message, sources)] == []


def words_of(heading: str) -> list[str]:
    """Return the words by which a heading is sorted. A placeholder at its start does not count."""
    return re.findall(r"[a-z']+", re.sub(rf"^`?{PLACEHOLDER.pattern}", "", heading).lower())


def test_the_messages_are_in_alphabetical_order():
    assert sorted(HEADINGS, key=words_of) == HEADINGS

"""The troubleshooting page quotes messages that the product really prints."""

import ast
import re
from pathlib import Path

from support.guide import guide_page

ROOT = Path(__file__).parents[2]
PAGE = guide_page("troubleshooting.md")
MESSAGES = PAGE.partition("\n## Rarer messages\n")[2].partition("\n## ")[0]
HEADINGS = re.findall(r"^### (.+)$", MESSAGES, re.MULTILINE)
"""The headings that are messages. All other sections put their messages in quotation marks."""
PLACEHOLDER = re.compile(r"\b(?:[A-Z]{2,}|N)\b")
"""A word in capitals stands for a part of a message that varies."""
OF_LIBRARIES = {
    "Cell magic `%%lakeshore` not found",
    "No module named 'lakeshore'",
    "Trying to resize storage that is not resizable",
}
"""The messages that come from Python or from other packages."""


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
    sources = [strings_of(path) for path in (ROOT / "lakeshore").rglob("*.py")]
    quotations = [" ".join(text.split()) for text in re.findall(r'"([^"]+)"', PAGE)]
    assert HEADINGS and quotations
    assert not is_printed("the job used FILE, but nobody prints this", sources)
    assert {message for message in HEADINGS + quotations if not is_printed(message, sources)} == OF_LIBRARIES

"""Search the package's source. Parsing all of it takes several seconds."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "lakeshore"


def files_mentioning(words):
    """Return the modules whose text contains one of the words."""
    texts = {path: path.read_text("utf-8") for path in PACKAGE.rglob("*.py")}
    patterns = [re.compile(rf"{re.escape(word)}\b") for word in words]
    return [path for path, text in texts.items() if any(each.search(text) for each in patterns)]

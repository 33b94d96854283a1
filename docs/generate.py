"""Write the generated text into the pages of the guide. With ``--check``, fail if it is outdated instead.

A page marks the place with ``<!-- generated: NAME ARGUMENTS -->`` and ``<!-- end of generated text -->``.
"""

from __future__ import annotations

import argparse
import logging
import re
import sys
from collections.abc import Callable
from pathlib import Path

from api import api
from tables import TABLES

GENERATORS: dict[str, Callable[..., str]] = {**TABLES, "api": api}
_END = "<!-- end of generated text -->"
_PLACE = re.compile(
    rf"^(?P<start><!-- generated: (?P<call>[^\n]+) -->)\n.*?^{_END}", re.MULTILINE | re.DOTALL
)


def _filled(place: re.Match[str]) -> str:
    name, *arguments = place["call"].split()
    text = re.sub(r"\n{3,}", "\n\n", GENERATORS[name](*arguments).strip())
    return f"{place['start']}\n\n{text}\n\n{_END}"


def main() -> None:
    """Update or check the pages."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pages", nargs="*", type=Path, default=sorted(Path(__file__).parent.glob("*.md")))
    parser.add_argument("--check", action="store_true")
    options = parser.parse_args()
    logging.getLogger("lakeshore.server").setLevel(logging.WARNING)  # one table is read from a server
    for page in options.pages:
        old = page.read_text("utf-8")
        new = _PLACE.sub(_filled, old)
        if new == old:
            continue
        if options.check:
            sys.exit(f"The generated text of {page.name} is outdated. Run: python3 tasks.py reference")
        page.write_text(new, "utf-8")


if __name__ == "__main__":
    main()

"""Read a page of the guide."""

from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def guide_page(name: str) -> str:
    return (DOCS / name).read_text("utf-8")

"""The former home of `LibrarySettings`."""

from lakeshore.cells.resume.process.surroundings import LibrarySettings

__all__ = ["LibrarySettings"]

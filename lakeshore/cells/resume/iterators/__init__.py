"""Save the iterators of training loops: generators, progress bars, data loaders and built-in iterators."""

from lakeshore.cells.resume.iterators.aspect import Iterators

__all__ = ["Iterators"]

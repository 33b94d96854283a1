"""Equal estimators differ in a few details between processes, which must not affect their digests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from lakeshore.cells.pickling.input_digests import NOISE, Noise

_TIMINGS: Final = ("mean_fit_time", "std_fit_time", "mean_score_time", "std_score_time")


def _of_vectorizer(vectorizer: Any, _: Any) -> Iterator[Noise]:
    """Yield the address by which it remembers that it has checked its stop words."""
    address = vars(vectorizer).get("_stop_words_id")
    if address is not None:
        yield Noise(address)


def _of_search(search: Any, _: Any) -> Iterator[Noise]:
    attributes = vars(search)
    results = attributes.get("cv_results_", {})
    yield from (Noise(results[name]) for name in _TIMINGS if name in results)
    if "refit_time_" in attributes:
        yield Noise(attributes["refit_time_"])


NOISE.add("sklearn:BaseSearchCV", _of_search)
NOISE.add("sklearn:_VectorizerMixin", _of_vectorizer)

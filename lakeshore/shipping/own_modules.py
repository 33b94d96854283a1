"""Import the user's modules afresh for each cell job; on another machine, from source sent with the job."""

from typing import Any

from lakeshore.analysis.modules import loaded_own_modules as loaded
from lakeshore.shipping.job_imports import importing
from lakeshore.shipping.module_sources import sources_of

__all__ = ["importing", "loaded", "texts"]


def texts(names: list[str] | None = None) -> dict[str, list[Any]]:  # noqa
    return sources_of(loaded() if names is None else names)

"""Let the values of a configuration have the job's own version of the user's classes.

A setting is pickled apart from its call. With a second copy of an enum, ``FLAGS.mode == Mode.FAST`` would be
false in the job, and so would `isinstance` for an instance of any other class.
"""

from __future__ import annotations

import importlib
import operator
import sys
from typing import Any

from lakeshore.cells.call_settings.records import small_pickle
from lakeshore.functions import made_classes
from lakeshore.functions.pickler import Pickler, loads
from lakeshore.functions.project import running


class ConfigurationPickler(Pickler):
    """Pickles each class that would be copied as a call of `of_job`."""

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`. The pickler calls this for each object."""
        if not issubclass(type(obj), type) or not (obj.__module__ == "__main__" or self._is_local(obj)):
            return super().reducer_override(obj)
        is_named = _found_in(sys.modules[obj.__module__], obj.__qualname__) is obj
        name = obj.__qualname__ if is_named else None
        return of_job, (made_classes.id_of(obj), obj.__module__, name, small_pickle(obj))


def of_job(id: str, module: str, name: str | None, pickled: bytes) -> Any:
    """Return the class that came with the call, or that the job imports, or else a copy.

    Jobs store the name of this function, so it must not move.
    """
    found = made_classes.by_id.get(id)
    if found is None and name is not None and _is_imported(module):
        found = _found_in(importlib.import_module(module), name)
    return loads(pickled) if found is None else found


def _is_imported(module: str) -> bool:
    """Return whether the running job has imported one of the user's modules, or may yet import it."""
    job = running.current()
    if job is None or module in job.copies:
        return False
    return module in job.modules or module in job.bundle.needed


def _found_in(module: object, name: str) -> Any:
    try:
        return operator.attrgetter(name)(module)
    except AttributeError:
        return None

"""Record the calls that create an engine and add its listeners."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lakeshore.analysis.modules import is_users_module
from lakeshore.base.patching import Patches
from lakeshore.cells.clients import calls, kinds, sqlite
from lakeshore.cells.clients.places import Place
from lakeshore.cells.settings.base import RECORDERS

PLACE = "_lakeshore_place"
"""The attribute of an engine that has its SQLite file."""


def follow(engine: Any) -> None:
    """Let a cell that resumes undo an engine's commits to a SQLite file, or know of those to a server."""

    def connect(_dialect: object, _record: object, _arguments: object, options: dict[str, Any]) -> None:
        if place := vars(engine).get(PLACE):
            options.setdefault("factory", sqlite.factory_at(place))

    def execute(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        kinds.note_statement(kinds.SERVER, statement)

    if engine.driver == "pysqlite":
        sys.modules["sqlalchemy"].event.listen(engine, "do_connect", connect)
    elif engine.name != "sqlite":
        sys.modules["sqlalchemy"].event.listen(engine, "before_cursor_execute", execute)


def _recording_engines(create_engine: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(create_engine)
    def recorded(url: Any, **keywords: Any) -> Any:
        engine = create_engine(url, **keywords)
        name = engine.url.database or ":memory:"
        if engine.name == "sqlite" and not name.startswith((":memory:", "file:")):
            vars(engine)[PLACE] = Place(name)
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        if is_users_module(caller) or caller == "pandas.io.sql":  # other libraries manage their databases
            follow(engine)
        calls.adopt(engine.pool, ())  # the listeners so far are ours, or those of the dialect
        calls.adopt(engine, ())
        calls.record(engine, "create_engine", [url], keywords)
        return engine

    recorded.__module__ = "sqlalchemy"  # a variable that has this function is pickled by name
    return recorded


def _patch(patches: Patches, sqlalchemy: ModuleType) -> None:
    def recording_listeners(change: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(change)
        def recorded(target: Any, *args: Any, **keywords: Any) -> None:
            change(target, *args, **keywords)
            if isinstance(target, (sqlalchemy.engine.Engine, sqlalchemy.pool.Pool)):
                calls.record(target, change.__name__, args, keywords)

        recorded.__module__ = "sqlalchemy.event"
        return recorded

    patches.add(lambda: sqlalchemy, "create_engine", _recording_engines)
    patches.add(lambda: sqlalchemy.event, "remove", recording_listeners)
    patches.add(lambda: sqlalchemy.event, "listen", recording_listeners)
    patches.add(lambda: sqlalchemy.event.api, "listen", recording_listeners)  # `listens_for` calls this one


RECORDERS.add("sqlalchemy", _patch)

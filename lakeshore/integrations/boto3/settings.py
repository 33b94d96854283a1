"""Record the calls that create a client and add its handlers. Its class is generated from a description."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lakeshore.analysis.modules import is_users_module
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells.clients import calls
from lakeshore.cells.settings.base import RECORDERS


def _recording_clients(create: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(create)
    def recorded(session: Any, *args: Any, **keywords: Any) -> Any:
        client = create(session, *args, **keywords)
        with tolerating("record a client of boto3"):
            given = inspect.signature(create).bind(session, *args, **keywords).arguments
            del given["self"]
            calls.record(client, "Session", (), _options_of(session))
            calls.record(client, "client", (), given)
            calls.adopt(client.meta.events, calls.calls_of(session.events))
        return client

    return recorded


def _options_of(session: Any) -> dict[str, Any]:
    """Return the arguments of a session. Each machine finds any other credentials by itself."""
    options = {"profile_name": session._session.profile, "region_name": session.region_name}
    found = session._session._credentials  # the public getter may ask a server
    if found is not None and found.method == "explicit":
        options["aws_access_key_id"] = found.access_key
        options["aws_secret_access_key"] = found.secret_key
        options["aws_session_token"] = found.token
    return options


def _recording_handlers(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def recorded(events: Any, *args: Any, **keywords: Any) -> None:
        method(events, *args, **keywords)
        if is_users_module(str(sys._getframe(1).f_globals.get("__name__"))):  # transfers add their own
            calls.record(events, method.__name__, args, keywords)

    return recorded


def _patch(patches: Patches, module: ModuleType) -> None:
    patches.add(lambda: module.Session, "client", _recording_clients)
    for name in ("register", "register_first", "register_last", "unregister"):
        patches.add(lambda: sys.modules["botocore.hooks"].EventAliaser, name, _recording_handlers)


RECORDERS.add("boto3.session", _patch, Needs("send a client", ["botocore.hooks:EventAliaser"]))

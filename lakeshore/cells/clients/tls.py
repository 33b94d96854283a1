"""Create an `ssl.SSLContext` again, with the same certificates and checks."""

from __future__ import annotations

import functools
import importlib
import os
import re
import ssl
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.cells.clients import calls
from lakeshore.cells.clients.calls import Recorded
from lakeshore.cells.clients.kinds import Client, remember_loaded
from lakeshore.tracking import accesses

_METHODS: Final = ("set_default_verify_paths", "set_ciphers", "set_ecdh_curve", "load_dh_params")
"""HTTP clients call ``set_alpn_protocols`` for each connection, so it is not among them."""
_OPTIONS: Final = (
    "verify_mode", "check_hostname", "verify_flags", "options", "minimum_version", "maximum_version",
    "post_handshake_auth", "hostname_checks_common_name",
)  # fmt: skip
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_OF_CERTIFI: Final = "<certifi>"
_CONTEXT: Final[Any] = next(kind for kind in ssl.SSLContext.__mro__ if kind.__module__ == "ssl")
"""A library may have put a subclass in its place."""


def patch(patches: Patches, module: ModuleType) -> None:
    """Record what is loaded into the contexts of `ssl`, or of a module with the same interface."""
    kind = _CONTEXT if module is ssl else module.SSLContext
    for name in _METHODS:
        patches.add(lambda: kind, name, calls.recording)
    patches.add(lambda: kind, "load_verify_locations", _recording_files("cafile", "capath", "cadata"))
    patches.add(lambda: kind, "load_cert_chain", _recording_files("certfile", "keyfile", "password"))


def _recording_files(*parameters: str) -> Callable[[Any], Any]:
    """Like `calls.recording`, for a method whose first two parameters are paths."""

    def replace(method: Any) -> Any:
        @functools.wraps(method)
        def recorded(context: object, /, *args: Any, **keywords: Any) -> None:
            method(context, *args, **keywords)
            given = dict(zip(parameters, args, strict=False)) | keywords
            given |= {name: _absolute(given[name]) for name in parameters[:2] if given.get(name)}
            calls.record(context, method.__name__, (), given)

        return recorded

    return replace


def _absolute(path: Any) -> str:
    certifi = sys.modules.get("certifi")
    if certifi is not None and path == certifi.where():  # each environment has its own copy
        return _OF_CERTIFI
    return str(Path(os.fsdecode(path)).absolute())


def reduction(context: Any, made: tuple[Recorded, ...], pickler: Any) -> tuple[Any, ...]:
    """Return the reduction of a context on which these calls were `made`."""
    if not pickler.table.shares_files:
        made = tuple(map(_with_content, made))
    options = tuple((name, int(getattr(context, name))) for name in _OPTIONS)
    return create, (type(context), context.protocol, made, options)


def _reduce(context: Any, pickler: Any) -> tuple[Any, ...] | None:
    if type(context) is not _CONTEXT or context.protocol == ssl.PROTOCOL_TLS_SERVER:
        return None
    made = calls.calls_of(context)
    if not made and context.verify_mode != ssl.CERT_NONE:
        raise calls.unrecorded("TLS context")
    return reduction(context, made, pickler)


def _with_content(call: Recorded) -> Recorded:
    """Replace a file of trusted certificates, which another machine may lack, by those certificates."""
    given = dict(call.keywords)
    if given.get("cafile") in (None, _OF_CERTIFI) or given.get("cadata"):
        return call
    with accesses.unobserved():
        text = Path(given.pop("cafile")).read_text(encoding="latin-1")
    given["cadata"] = "\n".join(_CERTIFICATE.findall(text))
    return call._replace(keywords=tuple(given.items()))


def create(kind: Any, protocol: int, made: tuple[Recorded, ...], options: tuple[tuple[str, Any], ...]) -> Any:
    """Return a new context."""
    context = kind(protocol)
    context.check_hostname = False  # otherwise `verify_mode` cannot be set
    for name, value in options:
        if getattr(context, name) != value:
            setattr(context, name, value)
    for call in made:
        given = dict(call.keywords)
        if given.get("cafile") == _OF_CERTIFI:
            given["cafile"] = importlib.import_module("certifi").where()
        getattr(context, call.name)(*call.args, **given)
    calls.adopt(context, made)
    return remember_loaded(context)


CONTEXT: Final = Client(_reduce)

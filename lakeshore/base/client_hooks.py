"""The `hooks` for the clients of a call. A process started before an upgrade lacks new ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from lakeshore.base.hooks import _lazy

client_sender: Callable[[Any, Iterable[Any]], Any] = _lazy("cells.clients.of_calls.sending", "ClientSender")
may_have_keys: Callable[[Iterable[type]], bool] = _lazy("cells.clients.of_calls.sending", "may_have_keys")
names_client: Callable[[bytes], bool] = _lazy("cells.clients.of_calls.sending", "names_client")
opened_files: Callable[[Iterable[Any]], list[Path]] = _lazy("cells.clients.of_calls.files", "opened_files")
using_clients: Callable[[Mapping[str, Any], Callable[[str], object], bool], AbstractContextManager[None]]
using_clients = _lazy("cells.clients.of_calls.job", "using")
without_keys: Callable[[Any], Any] = _lazy("cells.clients.of_calls.sending", "without_keys")

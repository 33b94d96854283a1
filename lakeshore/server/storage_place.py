"""Where the servers of a store keep its files. The store records this for `backup` and `doctor`."""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.errors import DispatchError
from lakeshore.planes import protocol
from lakeshore.planes.store.jobs import Store
from lakeshore.server.namespaces import SystemStore
from lakeshore.shipping.git_trees.git import clean_url

_QUEUE: Final = "storage"


class StoragePlace(NamedTuple):
    """The directory or URL of a store's own part of a storage, and the secret that signs its URLs."""

    location: str
    secret: bytes

    @property
    def is_bucket(self) -> bool:
        """Whether the location is a URL."""
        return "://" in self.location


def take_place(engine: Store, storage: str | None) -> StoragePlace:
    """Return and record the place of a server with this ``--storage``. Blocks."""
    rows = SystemStore(engine)
    new = protocol.pack({"id": secrets.token_hex(8), "secret": secrets.token_bytes(32)})
    id = rows.submit(_QUEUE, new, id=f"storage-{secrets.token_hex(8)}", key="storage")
    place = _place_in(storage or str(settings.read().home / "storage"), rows.envelope(id) or new)
    shown = os.fsencode(clean_url(place.location) if place.is_bucket else Path(place.location).absolute())
    with contextlib.suppress(DispatchError):  # files can be served even if the store is full
        if rows.last_frame(id) != shown:
            rows.journal_append(id, None, shown)
            rows.journal_trim(id, keep_last=1)
    return place


def find_place(engine: Store, storage: str | None = None) -> StoragePlace | None:
    """Return the likeliest place of a store's files, or None if no server has ever had one. Blocks.

    A server of 0.5.0 records no place, and a store may have been moved together with its storage.
    """
    rows = SystemStore(engine)
    found = rows.invocations(_QUEUE, limit=1)
    envelope = rows.envelope(found[0]["id"]) if found else None
    if envelope is None:
        return None
    if storage is not None:
        return _place_in(storage, envelope)
    homes = [settings.read().home] if engine.path is None else [engine.path.parent, settings.read().home]
    places = [_place_in(str(home / "storage"), envelope) for home in homes]
    if recorded := rows.last_frame(found[0]["id"]):
        places.insert(0, places[0]._replace(location=os.fsdecode(bytes(recorded))))
    usable = (place for place in places if place.is_bucket or os.access(place.location, os.R_OK))
    return next(usable, places[0])


def _place_in(storage: str, envelope: bytes) -> StoragePlace:
    stored = protocol.unpack(envelope)
    return StoragePlace(f"{storage.rstrip('/')}/{stored['id']}", stored["secret"])

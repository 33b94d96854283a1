"""Compare the files of an earlier job on the host of an agent with those that a new job would get."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from lakeshore.operations.stored import StoredFacts, Written
from lakeshore.reuse.stale_files import Differences, Finding
from lakeshore.shipping.manifest import content_name
from lakeshore.shipping.shipment import SentFiles
from lakeshore.tracking.reads import TOO_MANY
from lakeshore.tracking.stamps import FileUse, Stamp


class HostFiles:
    """What a kernel knows about the files on its host: those that it sends, and those that its jobs wrote.

    Parameters
    ----------
    old, new : SentFiles
        The files that the earlier job got, and those that a new job would get.
    stored : StoredFacts
        The journal of the earlier job.
    on_host : mapping
        The files that the jobs of this kernel have written, by their paths on the host.
    """

    is_here = False

    def __init__(
        self, old: SentFiles, new: SentFiles, stored: StoredFacts, on_host: Mapping[str, Written]
    ) -> None:
        self._old = old
        self._on_host = on_host
        self._folder = stored.folder or os.sep
        self._outputs = {each.name: each.content for each in stored.written}
        self._uses = {self.name_of(path): use for path, use in stored.uses.items() if path != TOO_MANY}
        # A file that the cell no longer names is still compared, since the earlier job may have read it.
        self._local: dict[str, str | None] = {
            name: new["files"].get(name) or content_name(name) for name in {*old["files"], *new["files"]}
        }

    def sent_differences(self) -> Differences:
        """Compare the local files that either job is sent with the versions that the earlier job had."""
        found = Differences()
        for name, now in sorted(self._local.items()):
            was = self._old["files"].get(name)
            use = self._uses.get(name)
            was_read = use is not None and use.kind == "read"
            was_fetched = now is not None and now == self._outputs.get(name)
            if now == was or was_fetched or self._has_read_local_version(name):
                continue
            if was is not None or was_read:
                found.changed.append(name)
            elif name not in self._outputs and Path(name).stat().st_ctime > self._old["at"]:
                found.unsure.append(name)  # an older file is only newly named
        return found

    def check(self, path: str, use: FileUse) -> Finding:
        """Compare a file on the host with the earlier job's use of it."""
        name = self.name_of(path)
        if use.kind != "read":
            return "unknown"
        if name in self._outputs:
            return "same"
        written = self._on_host.get(os.path.normpath(Path(self._folder, name)))
        if written is not None:
            return "same" if _is_version_of(use.stamp, written) else "differs"
        # `sent_differences` covers both of these.
        if self._has_read_local_version(name) or self._is_sent_folder(name, use.stamp):
            return "same"
        return "unknown"

    def name_of(self, path: str) -> str:
        """Return a path on the host relative to the job's directory."""
        return os.path.relpath(path, self._folder)

    def _has_read_local_version(self, name: str) -> bool:
        use = self._uses.get(name)
        return use is not None and use.kind == "read" and _has_content(use.stamp, self._local.get(name))

    def _is_sent_folder(self, name: str, stamp: Stamp | None) -> bool:
        if stamp is None or not stamp.is_folder:
            return False
        inside = (f"{name}/", f"./{name}/")  # the first is for the job's own directory, which is "."
        return any(f"./{file}".startswith(inside) for file in self._old["files"])


def _is_version_of(stamp: Stamp | None, written: Written) -> bool:
    if stamp is None:
        return False
    is_untouched = stamp.size_bytes == written.size_bytes and stamp.modified_ns == written.modified_ns
    return is_untouched or _has_content(stamp, written.content)


def _has_content(stamp: Stamp | None, content: str | None) -> bool:
    """Return whether a stamp is of this content. Its digest is the start of the content's name."""
    if stamp is None or not stamp.digest or not content:
        return False
    return content.startswith(stamp.digest.hex())

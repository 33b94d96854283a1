"""Put the links of `lakeshore.shipping.linked_data` into a job's tree."""

# ruff: noqa: PTH116, PTH120 - strings are faster than `pathlib`, and a data set has many files

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable, Iterator, Mapping

from lakeshore.base.text import some
from lakeshore.shipping.hidden import INCLUDE_FILE
from lakeshore.shipping.linked_data import Link, is_below
from lakeshore.shipping.manifest import Manifest
from lakeshore.shipping.own_folders.baseline import Entry
from lakeshore.shipping.owner_trees.listing import folders_of


def take_links(manifest: Manifest, note: Callable[[str], None], *, is_near: bool) -> dict[str, Link]:
    """Return the links that this worker can follow, and remove what they provide from the manifest."""
    given = {name: Link(*fields[: len(Link._fields)]) for name, fields in manifest.in_place.items()}
    if not given:
        return {}
    links = {name: link for name, link in given.items() if is_near and _leads_to_data(link)}
    changed = set(_changed(links))
    links = {name: link for name, link in links.items() if name not in changed or name not in manifest.files}
    unusable = given.keys() - links.keys() - manifest.files.keys()
    if lacking := sorted(name for name in unusable if not is_below(name, manifest.left)):
        note(
            f"{some(lacking)} was not sent, because the workers at that time could read it through your "
            "link, but this worker cannot. Submit the job again. If that does not help, add the link's path "
            f"to the file {INCLUDE_FILE}, so that the data is sent"
        )
    if newer := sorted(changed & links.keys()):
        note(f"the job reads {some(newer)} through your link, and it has changed since the submission")
    folders = {name for name, link in links.items() if link.is_folder}
    for entries in (manifest.files, manifest.listed, manifest.left):
        for name in [name for name in entries if is_below(name, links)]:
            del entries[name]
    for names in (manifest.folders, manifest.partial, manifest.unlisted, manifest.hidden, manifest.absent):
        names[:] = [name for name in names if not is_below(name, links)]
    for name in folders_of(links) - folders_of(unusable):  # they were too large to send
        manifest.left.pop(name, None)
    manifest.folders += [posixpath.dirname(name) or "." for name in folders]
    return {name: link for name, link in links.items() if not is_below(posixpath.dirname(name), folders)}


def _leads_to_data(link: Link) -> bool:
    try:
        is_same_place = os.stat(os.path.dirname(link.target)).st_ino == link.inode
    except OSError:
        return False
    return is_same_place and os.access(link.target, os.R_OK | (os.X_OK if link.is_folder else 0))


def _changed(links: Mapping[str, Link]) -> Iterator[str]:
    for name, link in links.items():
        found = os.stat(link.target)
        if (found.st_size, found.st_mtime) != (link.size_bytes, link.modified_at):
            yield name


def entries_for(
    links: Mapping[str, Link], present: Mapping[str, Entry], note: Callable[[str], None]
) -> dict[str, Entry]:
    """Return the entries for some links. As with a sent file, a later version from an earlier job stays."""
    entries = {}
    for name, link in links.items():
        found = present.get(name)
        if found is None or not found.is_file or found.modified_ns / 1e9 <= link.modified_at:
            # Without a size, it would be copied as soon as the job names it.
            entries[name] = Entry("symlink", max(1, link.size_bytes), source=link.target)
    with_files = folders_of(name for name, entry in present.items() if entry.is_file)
    if covered := [link.target for name, link in links.items() if name in with_files]:
        note(
            f"the job reads {some(covered)} where it is, without the files that earlier jobs wrote there on "
            "the worker. To use those, fetch them first"
        )
    return entries


def without_covered(entries: dict[str, Entry]) -> dict[str, Entry]:
    """Drop what lies below a symbolic link. Creating it would change the directory that the link leads to."""
    covering = {name for name in folders_of(entries) if name in entries and entries[name].kind == "symlink"}
    if not covering:
        return entries
    return {name: entry for name, entry in entries.items() if not is_below(posixpath.dirname(name), covering)}

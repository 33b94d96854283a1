"""Observe through inotify which files C code and other programs use.

An event does not say which process caused it. The job is therefore taken to have read whatever any program
read in its directories, which at worst makes it run again.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

from lakeshore.tracking import inotify
from lakeshore.tracking.inotify import Event, Inotify
from lakeshore.tracking.places import Listing, Places, is_shared, walk
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import identity_of, is_clutter, open_files

MOST_FOLDERS: Final = 5000
"""The number of directories that a job watches. Older systems allow a user 8,192 watches in all."""
_CREATED: Final = inotify.CREATE | inotify.MOVED_TO
_REMOVED: Final = inotify.DELETE | inotify.MOVED_FROM


class WatchedFolders:
    """The directories of one job.

    Attributes
    ----------
    unread : set of str
        The files that lakeshore itself is reading at the moment.
    """

    def __init__(self, source: Inotify, places: Places, reads: Reads) -> None:
        self.unread: set[str] = set()
        self._source = source
        self._places = places
        self._reads = reads
        self._started_ns = time.time_ns()
        self._roots = [places.project, *sorted(places.folders)]
        self._watched: set[str] = set()
        self._with_code = {places.project}
        self._unwatched = walk(self._roots, places, self._enter)
        self._inherited = open_files()
        self._opened: set[str] = set()
        self._undecided: set[str] = set()
        self._code: dict[Event, None] = {}
        source.discard_events()  # those of the walk
        reads.note_unobserved(self._unwatched, self._started_ns)

    def _enter(self, folder: str, listing: Listing) -> bool:
        if len(self._watched) >= MOST_FOLDERS or not self._source.watch(folder):
            return False
        self._watched.add(folder)
        if listing.has_code:
            self._with_code.add(folder)
        for name in listing.links:  # its events go to the directory of its target
            self._reads.note_possible(f"{folder}/{name}")
        return True

    def follow(self, path: str) -> None:
        """Watch the directory of a file that Python uses, as C code often opens the files beside it."""
        folder = path.rpartition("/")[0]
        if folder in self._watched or len(self._watched) >= MOST_FOLDERS or not folder or is_shared(folder):
            return
        if self._source.watch(folder):
            self._watched.add(folder)

    def poll(self) -> None:
        """Record the events that have arrived."""
        opened = []
        included = None  # one read raises several events
        for event in self._source.events(self._reads.has_written):
            if event.mask & inotify.OVERFLOW:
                self._unwatched = self._roots
                self._reads.note_unobserved(self._unwatched, self._started_ns)
                continue
            if event.path != included and not self._includes(event.path):
                continue
            included = event.path
            if event.mask & inotify.IS_FOLDER:
                self._take_folder(event)
            elif event.path.endswith(".py"):
                self._code[event] = None
            else:
                self._take_file(event)
                opened.append(event.path)
        for path in self._undecided.intersection(opened):  # a data set may stay open for hours
            self._reads.note_open(path)

    def _includes(self, path: str) -> bool:
        return not is_clutter(path.rpartition("/")[2]) and self._places.includes(path)

    def finish(self, *, counts_code: bool) -> None:
        """Record the last events, and stop watching.

        Events about Python files only count if `counts_code`. Unless a program ran that does not report its
        imports, they come from the user's editor.
        """
        try:
            self.poll()
            if counts_code:
                for event in self._code:
                    self._take_file(event)
            for path in self._undecided:
                self._reads.note_observed_read(path)
            self._reads.note_unobserved(self._unwatched, self._started_ns, time.time_ns())
        finally:
            self._source.clear()

    def _take_file(self, event: Event) -> None:
        mask, path = event
        if path in self.unread and mask & (inotify.OPEN | inotify.CLOSE_NOWRITE):
            return
        if mask & inotify.OPEN:
            self._opened.add(path)
            self._undecided.add(path)
        elif mask & inotify.CLOSE_NOWRITE:
            if path in self._opened:
                self._undecided.discard(path)
                self._reads.note_observed_read(path)
        elif mask & inotify.CLOSE_WRITE:
            # Writes through a memory map raise no event. An unchanged database stays undecided, as read.
            if path in self._undecided and self._has_changed(path):
                self._note_change(path)
        elif mask & (_CREATED | _REMOVED):
            if path in self._undecided and self._reads.is_open(path):  # it is replaced while it is in use
                self._reads.note_observed_read(path)
            self._note_change(path, is_new=bool(mask & inotify.CREATE))
        elif path in self._opened or identity_of(path) in self._inherited:
            # Any other file was already open in another program, like the log of the Jupyter server.
            self._note_change(path)

    def _note_change(self, path: str, *, is_new: bool = False) -> None:
        self._undecided.discard(path)
        self._reads.note_observed_change(path, is_new=is_new)

    def _has_changed(self, path: str) -> bool:
        try:
            return Path(path).stat().st_mtime_ns >= self._started_ns
        except OSError:
            return True

    def _take_folder(self, event: Event) -> None:
        mask, path = event
        if mask & _CREATED:
            self._unwatched = [*self._unwatched, *walk([path], self._places, self._enter_new)]
        elif mask & _REMOVED:
            self._reads.note_observed_change(path)
        elif mask & inotify.OPEN and path not in self._with_code:
            # Imports and Jupyter's file browser list the project and its packages all the time.
            self._reads.note_observed_listing(path)

    def _enter_new(self, folder: str, listing: Listing) -> bool:
        """Watch a new directory. What it already contains raised no events."""
        is_watched = self._enter(folder, listing)
        self._reads.note_observed_change(folder, is_new=True)
        # The listing is older than the watch, so a file may have been created between the two.
        with os.scandir(folder) as entries:
            for entry in entries:
                if not self._includes(entry.path):
                    continue
                if not entry.is_dir():
                    self._opened.add(entry.path)
                    self._note_change(entry.path, is_new=True)
                elif entry.name not in listing.folders:
                    listing.folders.append(entry.name)
        return is_watched

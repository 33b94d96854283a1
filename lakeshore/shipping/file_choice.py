"""Find the files that a job's strings may mean, and separate those that the user asked for from the rest."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path, PurePath
from typing import Final, Self

from lakeshore.base.file_names import ignores_case
from lakeshore.shipping import configurations
from lakeshore.shipping.credentials import is_credential, may_be_credential
from lakeshore.shipping.manifest import JOB_BYTES, MODEST_FILES, modules_in
from lakeshore.shipping.mentions import Mentions, Strings, WrittenPaths, looks_like_path
from lakeshore.shipping.moved_paths import pattern_of
from lakeshore.shipping.named_paths import PathSearch
from lakeshore.shipping.project import Wanted, is_project
from lakeshore.shipping.spellings import by_folded_name, spellings_of

_FINDS_DATA: Final = re.compile(rb"__file__|importlib.resources|import resources|get_data\(")
_GOES_UP: Final = re.compile(rb"""parent\b.*\.parent|parents\[|dirname\(.*dirname\(|pardir|["'/]\.\.["'/]""")
"""Source that leaves the directory of its ``__file__``."""
_MARKERS: Final = (".git", "pyproject.toml", "setup.py")
_MOST_LEVELS: Final = 3
_START: Final = re.compile(r"(?<![^\s'\"=:,;(<>|/])(?<![^:/]/)(?=(~?/(?!dev/|proc/)[^\s/].{0,300}))")
"""Finds the rest of a line from where a path may start. ``/dev/stdout`` may be a link to a project's log."""
_END: Final = re.compile(r"[/\s'\":,;)]|$", re.ASCII)
"""Finds where a name may end. It may also continue, as ``Dropbox (Personal)`` does."""


@dataclass(slots=True)
class Choice:
    """What a job's strings amount to. All but `absolute` are relative paths.

    Attributes
    ----------
    files : set of str
        The files that the user wrote, or that an earlier job has opened.
    groups : dict
        The files of each such directory or pattern. A list is cut off after more than the search's limit.
    hidden, credentials : set of str
        Such paths that must stay on this machine.
    in_data : set of str
        The files and directories whose names only occur in data.
    folders, absolute : set of str
        See `NamedPaths`.
    root : str
    links : dict
        See `AbsolutePaths`.
    """

    files: set[str] = field(default_factory=set)
    groups: dict[str, list[str]] = field(default_factory=dict)
    hidden: set[str] = field(default_factory=set)
    credentials: set[str] = field(default_factory=set)
    in_data: set[str] = field(default_factory=set)
    folders: set[str] = field(default_factory=set)
    absolute: set[str] = field(default_factory=set)
    root: str = "."
    links: dict[str, str] = field(default_factory=dict)

    def has_part_of(self, folder: str) -> bool:
        """Return whether something within a directory was chosen by itself."""
        return any(name.startswith(f"{folder}/") for name in (*self.files, *self.groups))


@dataclass(slots=True)
class FileChooser:
    """Chooses the files of a job. For most attributes, see the parameters of `Shipment`.

    Attributes
    ----------
    is_uploaded : bool
        Whether the files go to a host, where absolute paths are moved.
    bases : frozenset of str
        Further directories that the strings may be relative to.
    """

    search: PathSearch
    wanted: Wanted
    history: Sequence[str] | None
    is_notebook: bool
    is_uploaded: bool
    _earlier: Strings = field(default_factory=Strings)
    bases: frozenset[str] = frozenset()

    def continued(self) -> Self:
        """Return an independent chooser, whose choice has only what further strings add to this one's."""
        return replace(self, search=self.search.continued())

    def choose(self, mentions: Mentions) -> Choice:
        """Return the job's files, including those in the scripts and configuration files among them."""
        absolute = AbsolutePaths(self.search.folder)
        made_relative = functools.cache(self._on_host(absolute) if self.is_uploaded else str)
        examined: set[str] = set()
        while True:
            mentions.add_variables_named()
            if self.is_uploaded:
                mentions.add_programs_named()
            if self.history is None:  # any other job asks for exactly the files that it needs there
                mentions.add_values(mentions.parents)
            self.bases |= self._bases_of(mentions)
            # The search enters a limited number of directories, so those of data come last.
            for texts in (mentions.strings.paths & mentions.texts | self.wanted.paths, mentions.texts):
                self.search.add(set(map(made_relative, texts)), self.bases)
            strings = self._earlier | mentions.strings
            written = WrittenPaths(
                self.search.folder, strings, made_relative, self.bases, self.history, self.wanted.paths
            )
            choice = self._divide(written)
            new = self._with_paths(choice) - examined
            if not new:
                self._earlier = strings
                return replace(choice, root=absolute.root, links=absolute.links)
            examined |= new
            for name in sorted(new):
                self._examine(name, mentions)

    def _on_host(self, absolute: AbsolutePaths) -> Callable[[str], str]:
        """Return a function that makes a path relative, and gives it the spelling that listings have."""
        top = self.search.folder
        if not ignores_case(top):
            return absolute.made_relative
        names_in = functools.cache(lambda start: {} if start[:1] == "/" else by_folded_name(top / start))
        return lambda text: spellings_of(absolute.made_relative(text), names_in)[0]

    def _divide(self, written: WrittenPaths) -> Choice:
        found = self.search.found
        choice = Choice(folders=found.folders, absolute=set(filter(looks_like_path, found.absolute)))
        for name in found.files:
            if name not in self.wanted.paths and not written.covers(name):
                choice.in_data.add(name)
            elif is_credential(name) and not written.has_file_name(name):
                choice.credentials.add(name)
            else:
                choice.files.add(name)
        choice.hidden = set(filter(written.covers, found.hidden))
        for group, expand in found.groups.items():
            is_written = written.covers(group)
            if not is_written and group not in self.wanted.paths:
                if group in found.folders and not written.leads_through(group):
                    choice.in_data.add(group)
                continue
            files, hidden = expand()
            if not is_written:
                files = [name for name in files if not may_be_credential(name)]
            elif not (is_credential(group) and written.is_spelled_out(group)):
                choice.credentials.update(filter(is_credential, files))
                files = [name for name in files if name not in choice.credentials]
            choice.hidden |= hidden
            if files or group in found.folders:
                choice.groups[group] = files
        return choice

    def _with_paths(self, choice: Choice) -> set[str]:
        """Return the chosen files that may name others."""
        names = {
            name for name in choice.files if name.endswith(".py") or configurations.is_configuration(name)
        }
        if len(choice.files) <= configurations.MOST_EXAMINED:
            names |= choice.files
        for group in choice.groups.values():
            if len(group) <= configurations.MOST_EXAMINED:
                names.update(filter(configurations.is_configuration, group))
            if self.is_notebook and len(group) <= MODEST_FILES:  # as after sys.path.append("src")
                names.update(name for name in group if name.endswith(".py"))
        return names

    def _examine(self, name: str, mentions: Mentions) -> None:
        path = self.search.folder / name
        if not name.endswith(".py"):
            if self.is_uploaded:
                _add_text_file(path, mentions)
            return
        before = set(mentions.modules)
        with contextlib.suppress(OSError):  # it is reported when the file is read
            mentions.add_source(path.read_bytes())
        if self.is_uploaded and not self.is_notebook:
            # A script imports from its own directory first, where the host may have another version.
            imported = modules_in(mentions.modules)
            files = (imported[each].file for each in imported.keys() - before)
            mentions.add_values([relative_to(self.search.folder, file) for file in files if file is not None])

    def _bases_of(self, mentions: Mentions) -> set[str]:
        """Return the directories that modules may start from, as in ``Path(__file__).parent / "a.txt"``."""
        bases: set[str] = set()
        for name, module in modules_in(mentions.modules).items():
            if module.file is not None and _FINDS_DATA.search(module.source):
                own, *above = Path(module.file).absolute().parents[: module.import_path(name).count("/") + 2]
                if not _GOES_UP.search(module.source):
                    above = [path for path in above if path.is_relative_to(self.search.folder)]
                bases.update(relative_to(self.search.folder, path) for path in (own, *above))
        return {base for base in bases if not self.search.hidden.withholds(base)}


def _add_text_file(path: Path, mentions: Mentions) -> None:
    """Add the settings of a configuration file or a script, or the paths in a list of files."""
    text = configurations.read_small(path)
    if path.suffix == ".json":  # it is as often data, such as a vocabulary
        with contextlib.suppress(ValueError, RecursionError):
            mentions.add_values([json.loads(text)])
            return
    if configurations.is_configuration(path.name) and path.suffix != ".json":
        mentions.add_values(configurations.values_in(text))
        return
    paths = configurations.paths_among_words(text)
    mentions.texts |= paths
    # Such a file may be anybody's text, so it cannot ask for anything above the job's directory.
    mentions.strings.columns.append([name for name in paths if ".." not in name and name[:1] not in "/~"])


def relative_to(folder: Path, path: str | Path) -> str:
    """Return a path relative to a directory, with forward slashes."""
    with contextlib.suppress(ValueError):  # on Windows, it may be on another drive
        path = os.path.relpath(path, folder)
    return PurePath(path).as_posix()


class AbsolutePaths:
    """The paths in and around the directory that a job is submitted from.

    Attributes
    ----------
    root : str
        The top of the project, relative to that directory, or ``"."`` if no path has led above it.
    links : dict
        The relative path for each start of a path that has led into the project through a symbolic link.
    """

    def __init__(self, folder: Path) -> None:
        self.root = "."
        self.links: dict[str, str] = {}
        self._folder = folder
        self._target_of = functools.cache(self._resolve)

    @functools.cached_property
    def _parents(self) -> list[Path]:
        """The directories above that may belong to a project, which a home directory or /data does not."""
        parents = self._folder.parents[:_MOST_LEVELS]
        return [path for path in parents if len(path.parts) > 2 and is_project(path)]

    @functools.cached_property
    def _marked_top(self) -> Path | None:
        for path in (self._folder, *self._parents):
            if any(os.path.lexists(path / name) for name in _MARKERS):
                return path
        return None

    @functools.cached_property
    def _top(self) -> Path:
        return self._marked_top or next(iter(self._parents), self._folder)

    def made_relative(self, text: str) -> str:
        """Return a string in which the paths within the project are relative."""
        if os.sep not in text or len(self._folder.parts) < 2:
            return text
        text = pattern_of(str(self._folder)).sub(lambda match: f".{match['rest']}", text)
        starts = (line[: end.start()] for line in _START.findall(text) for end in _END.finditer(line, 2))
        return pattern_of(str(self._top), *filter(self._target_of, starts)).sub(self._from_outside, text)

    def _resolve(self, start: str) -> Path | None:
        """Return the place at which a path enters the project or the directory through a link, if it does."""
        path = Path(os.path.expanduser(start))  # noqa: PTH111 - it raises no error
        may_enter = path.name in (self._folder.name, self._top.name) or os.path.islink(path)  # noqa: PTH114 - as above
        if not may_enter or start.endswith("/") or "\0" in start or path.is_relative_to(self._top):
            return None
        return real if (real := Path(os.path.realpath(path))).is_relative_to(self._top) else None

    def _from_outside(self, match: re.Match[str]) -> str:
        real = self._target_of(match["folder"]) or self._top
        path = f"{real}{match['rest']}"
        if not real.is_relative_to(self._folder):
            # Without a marker, a large neighbor is more likely a data set that the host has at the same path.
            if self._marked_top is None and path != str(self._top) and not _is_modest(path):
                return match[0]
            self.root = PurePath(os.path.relpath(self._top, self._folder)).as_posix()
        relative = PurePath(os.path.relpath(real, self._folder)).as_posix()
        if match["folder"] != str(self._top):
            self.links[match["folder"]] = relative
        return f"{relative}{match['rest']}"


def _is_modest(path: str) -> bool:
    inside = (Path(folder, name) for folder, _, names in os.walk(path) for name in names)
    files = [Path(path), *islice(inside, MODEST_FILES)]
    try:
        return len(files) <= MODEST_FILES and sum(file.lstat().st_size for file in files) <= JOB_BYTES
    except OSError:  # the job is going to create it
        return True

"""`Naming`: the files that a cell's text names, by the rules of `lakeshore.shipping`."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from lakeshore.analysis import parsing
from lakeshore.analysis.editable import is_editable
from lakeshore.base.file_names import words_of
from lakeshore.kernel.files.tree import Tree, parent_of
from lakeshore.shipping.chunks import is_file, size_in, version_of
from lakeshore.shipping.configurations import MOST_EXAMINED, paths_among_words
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.shipping.file_choice import Choice, FileChooser
from lakeshore.shipping.file_versions import Listings
from lakeshore.shipping.kernel_guard import LISTED_BYTES
from lakeshore.shipping.manifest import JOB_BYTES, MODEST_FILES, MOST_BYTES, MOST_FILES, modules_in
from lakeshore.shipping.mentions import Mentions
from lakeshore.shipping.named_paths import Group, PathSearch
from lakeshore.shipping.project import Wanted

_MANY_FILES: Final = 100
_HEAD_BYTES: Final = 8192
_MODULE_OPTION: Final = re.compile(r"(?:\s-m|^\s*%(?:load_ext|aimport))\s+([\w.]+)", re.MULTILINE)
_COMMAND: Final = re.compile(r"^\s*(?:!(?!pip|echo)\S+|%cd|%run)\s(.*)", re.MULTILINE)


@dataclass(slots=True)
class Named:
    """The files to send, the directories to list, the hidden entries, and the groups that are too large.

    `data_sets` has the directories with very many of those files. `left` has the files that the cell may
    use, but that are not sent ahead. For `links`, see `AbsolutePaths`.
    """

    files: set[str] = field(default_factory=set)
    folders: set[str] = field(default_factory=set)
    hidden: set[str] = field(default_factory=set)
    data_sets: set[str] = field(default_factory=set)
    left: set[str] = field(default_factory=set)
    too_large: list[str] = field(default_factory=list)
    links: Collection[str] = ()


class Naming:
    """Reads the cells of one kernel. What it misses is requested when it is used.

    Attributes
    ----------
    sent : set of str
        The unchanged `Named.data_sets` of earlier cells, which are not searched again.
    """

    def __init__(self, tree: Tree) -> None:
        self.sent: set[str] = set()
        self._tree = tree
        self._listings = Listings(tree.folder)
        self._bases: set[str] = set()
        self._roots: set[str] = set()
        self._import_path: list[str] = []
        self._lacked = Wanted()

    def of_cell(self, code: str, wanted: set[str]) -> Named:
        """Return what a cell names, with the modules that it imports and what those name.

        The `wanted` files have been named before, and may be left out.
        """
        if "sys.path" in code:
            folders = [*sorted(self._choose(self._mentions(code)).folders), ".."]
            self._import_path += [name for name in folders if name not in self._import_path]
        mentions = self._mentions(code)
        if not mentions.texts and not mentions.modules:
            return Named()
        choice = self._choose(mentions)
        named = self._within_limits(choice, MOST_BYTES)
        for name in choice.files if len(choice.files) <= MOST_EXAMINED else ():
            self._add_column(name, named, wanted)
        if ".." in mentions.texts or "../" in mentions.texts:  # as in os.chdir("..") or ROOT = Path("..")
            self._bases.add("..")
            named.folders.add("..")
        files = (module.file for module in modules_in(mentions.modules).values())
        named.files.update(self._tree.name_of(file) for file in files if file is not None)
        return named

    def _add_column(self, table: str, named: Named, wanted: set[str]) -> None:
        """Add the files in a column of a table. The rules of jobs only examine small tables."""
        tree = self._tree
        with contextlib.suppress(OSError), (tree.folder / table).open(errors="replace") as file:
            head = file.read(_HEAD_BYTES)
            words = set() if "\0" in head else paths_among_words(head)
            n_files = sum(is_file(version_of(f"{tree.folder}/{word}")) for word in words)
            if n_files <= max(1, head.count("\n") / 2):
                return
            words = paths_among_words(head + file.read(JOB_BYTES)) - wanted
            versions = {word: version_of(f"{tree.folder}/{word}") for word in words if word[:1] != "/"}
            fits = len(versions) <= MOST_FILES and sum(map(size_in, versions.values())) <= MOST_BYTES
            for word, version in versions.items():
                if is_file(version) and not may_be_credential(word):
                    # A table may be anybody's text, so it cannot ask for anything above this directory.
                    group = named.files if fits and ".." not in word else named.left
                    group.add(tree.name_of(word))

    def of_listing(self, folder: str) -> Named:
        """Return all of a modest directory, or else its own files, apart from the large ones."""
        named = self.within([folder], JOB_BYTES)
        for name in self._tree.entries(folder) if named.too_large else ():
            version = self._tree.versions.get(name, "")
            is_private = may_be_credential(name) or name.endswith(".ipynb")
            if is_file(version) and size_in(version) <= LISTED_BYTES and not is_private:
                named.files.add(name)
        n_bytes = sum(size_in(self._tree.versions.get(name, "")) for name in named.files)
        return named if len(named.files) <= MOST_FILES and n_bytes <= MOST_BYTES else Named()

    def of_removal(self, folder: str) -> Named:
        """Return the directories to list, so that the removal of a tree reaches all of its files."""
        return Named(folders=set(map(parent_of, self.within([folder], MOST_BYTES).files)))

    def like(self, name: str) -> Named:
        """Return the files that a program seems to be going through, now that it has asked for one more."""
        before = set(self._lacked.paths)
        self._lacked.add([name])
        return self.within(self._lacked.paths - before - {name}, MOST_BYTES)

    def within(self, groups: Collection[str], most_bytes: int) -> Named:
        """Return the files of directories or patterns that nobody has written."""
        return self._within_limits(self._choose(Mentions(self._tree.folder), groups), most_bytes)

    def _mentions(self, code: str) -> Mentions:
        folder = self._tree.folder
        path = [str(folder / name) for name in (*self._import_path, *self._bases)]
        mentions = Mentions(folder, is_separate=True, import_path=path, is_provided=is_editable)
        mentions.add_cell(code)
        if parsing.compile_source(code) is None:
            mentions.add_modules(_MODULE_OPTION.findall(code))
            words = words_of(" ".join(_COMMAND.findall(code.replace("\\\n", " "))).replace("=", " "))
            mentions.texts.update(words)
            mentions.strings.paths.update(words)
        return mentions

    def _choose(self, mentions: Mentions, wanted: Collection[str] = ()) -> Choice:
        tree = self._tree
        search = PathSearch(tree.folder, tree.hidden, MOST_FILES)
        search.listings = self._listings
        search.found.groups = dict.fromkeys(self.sent.difference(wanted), lambda: Group([], set()))
        chooser = FileChooser(search, Wanted(set(wanted)), history=None, is_notebook=True, is_uploaded=True)
        chooser.bases = frozenset(self._bases | self._roots)
        return chooser.choose(mentions)

    def _within_limits(self, choice: Choice, most_bytes: int) -> Named:
        tree = self._tree
        named = Named(set(choice.files), choice.folders - choice.in_data, choice.hidden, links=choice.links)
        for group, names in choice.groups.items():
            n_bytes = sum(
                size_in(tree.versions.get(name) or version_of(tree.folder / name)) for name in names
            )
            if choice.has_part_of(group):  # as in Path("data") / "a.csv"
                if len(names) <= MODEST_FILES and n_bytes <= JOB_BYTES:
                    named.files.update(names)
                else:
                    named.left.update(names)
                    self._roots.add(group)  # a later cell may append another name to it
            elif len(names) <= MOST_FILES and n_bytes <= most_bytes:
                named.files.update(names)
                if len(names) > _MANY_FILES and group in choice.folders:
                    named.data_sets.add(group)
            else:
                named.too_large.append(group)
        named.files = {tree.name_of(name) if name.startswith("..") else name for name in named.files}
        named.folders = {name for name in map(tree.name_of, named.folders) if name.strip("./")}
        return named

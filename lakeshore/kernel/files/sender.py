"""`Sender`: tell the depot about this machine's files, and upload those that the kernel needs."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from lakeshore.analysis import parsing
from lakeshore.analysis.editable import is_editable
from lakeshore.base.file_names import UNUSABLE, folded, ignores_case, words_of
from lakeshore.base.locks import RLock
from lakeshore.base.text import size, some
from lakeshore.kernel.files.channel import IN_USE, Channel, Demand, Offer
from lakeshore.kernel.files.tree import Tree, parent_of
from lakeshore.planes.ssh.packages import Environment, walk
from lakeshore.shipping.chunks import batches, is_file, read_chunk, size_in, version_of
from lakeshore.shipping.configurations import MOST_EXAMINED, paths_among_words
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.shipping.file_choice import Choice, FileChooser
from lakeshore.shipping.file_versions import Listings, local_content
from lakeshore.shipping.hidden import how_to_send, is_hidden
from lakeshore.shipping.kernel_copies import FOLDER
from lakeshore.shipping.kernel_guard import LISTED_BYTES, UNSENT, Need, digest, is_within
from lakeshore.shipping.manifest import JOB_BYTES, MODEST_FILES, MOST_BYTES, MOST_FILES, modules_in
from lakeshore.shipping.mentions import Mentions
from lakeshore.shipping.named_paths import Group, PathSearch
from lakeshore.shipping.outside_files import Boundary, announcements
from lakeshore.shipping.project import Wanted, is_project, small_files, without_private
from lakeshore.shipping.returned import names_by_reason

_HIDDEN: Final = "it is hidden or excluded. " + how_to_send("the notebook's directory")
_CREDENTIAL: Final = "it is named like a credential. To send it, write its path as a string in a cell"
_UNUSABLE_NAME: Final = "its name has a control character or is not UTF-8. To send it, rename it"
_NOTEBOOK: Final = "it is this notebook"
_CHANGING: Final = "{} changed while it was being sent. Run the cell again."
_LATE: Final = "a change to {} was noticed only now. Recent cells may have read the old version."
_TOO_LARGE: Final = (
    f"{{}} was not sent as a whole, because it exceeds {MOST_FILES:,} files or {size(MOST_BYTES)}."
)
Progress = Callable[[str], None]
"""Shows the state of a transfer, and raises an error to stop it."""
_MANY_FILES: Final = 100
_HEAD_BYTES: Final = 8192
_MODULE_OPTION: Final = re.compile(r"(?:\s-m|^\s*%(?:load_ext|aimport))\s+([\w.]+)", re.MULTILINE)
_COMMAND: Final = re.compile(r"^\s*(?:!(?!pip|echo)\S+|%cd|%run)\s(.*)", re.MULTILINE)


def sentences(texts: Mapping[str, str]) -> list[str]:
    """Return each distinct text, with the names that it applies to in place of ``{}``."""
    return [text.replace("{}", some(sorted(names)), 1) for text, names in names_by_reason(texts).items()]


class Sender:
    """Sends the files of one kernel. Its methods block, and can be repeated after a broken link.

    Parameters
    ----------
    is_users : bool
        Whether the kernel runs in the directory of ``--cd``.
    notebook : str or None
        The path of the kernel's notebook.
    say : callable
        Shows a sentence to the user.
    """

    def __init__(
        self,
        channel: Channel,
        folder: Path,
        host: str,
        notebook: str | None,
        say: Callable[[str], None],
        *,
        is_users: bool,
    ) -> None:
        self.lock = RLock()
        self.tree = Tree(folder)
        self.notebook = notebook and self.tree.name_of(os.path.realpath(notebook))
        self._channel = channel
        self._host = host
        self._say = say
        self._is_users = is_users
        self._naming = Naming(self.tree)
        self._started_after: int | None = None
        self._wanted: set[str] = set()
        self._unnamed: set[str] = set()
        self._announced: set[str] = set()
        self._left: set[str] = set()
        self._postponed: set[str] = set()
        self._private: set[str] = set()
        self._problems: dict[str, str] = {}
        self._packages: dict[str, str] = {}

    def send_for(self, code: str, progress: Progress) -> None:
        """Send what has changed and what a cell names."""
        with self.lock:
            self._update()
            named = self._naming.of_cell(code, self._wanted)
            if named.too_large:
                self._say(_TOO_LARGE.format(some(named.too_large)))
            for link in named.links:  # the guard only knows the resolved path
                self._say(
                    f"{link} is a path on your own machine, but this kernel runs on a host. Write paths "
                    "relative to the notebook's directory instead."
                )
            problems = self._send(named, progress)
            if left := named.left - self._wanted - self._unnamed - self._left:
                self._left |= left
                self._say(UNSENT.format(min(left)))
            if self.tree.has_all_events and not problems:
                self._naming.sent |= named.data_sets
        for text in sentences(problems):
            self._say(text)

    def prepare(self) -> None:
        """Bring a new depot up to date."""
        if self._started_after != self._channel.n_failures:
            self.send_for("", lambda text: None)

    def provide(self, need: Need, name: str, progress: Progress) -> str:
        """Send what the guard asks for. Return why that is impossible, or an empty string."""
        with self.lock:
            self._update()
            tree = self.tree
            name = tree.name_of(name)
            if name not in tree.versions and ignores_case(tree.folder):  # it may lead through a spelling link
                name = {folded(each): each for each in tree.versions}.get(folded(name), name)
            version = tree.mark(name)
            named = Named()
            if is_file(version) and (name in self._wanted or not self._is_private(name)):
                named = self._naming.like(name)
                named.files.add(name)
            elif version == FOLDER and need in ("list", "remove", "tree"):
                tree.list(name)
                if not tree.is_above(name):
                    if need == "list":
                        named = self._naming.of_listing(name)
                    elif need == "remove":
                        named = self._naming.of_removal(name)
                    else:
                        named = self._naming.within([name], MOST_BYTES)
                    named.folders.add(name)
            problems = self._send(named, progress)
        if need == "tree" and version == FOLDER:
            return " ".join(sentences(problems | dict.fromkeys(named.too_large, _TOO_LARGE)))
        return problems.get(name, "").replace("{}", name, 1)

    def _update(self) -> None:
        if self._started_after != self._channel.n_failures:
            self._start()
        tree = self.tree
        late = tree.update() & (self._wanted | self._unnamed)
        if late:
            self._say(_LATE.format(some(sorted(late))))
        if tree.changed == {self.notebook}:  # saving it costs no round trip
            tree.changed.clear()
        sent = self._naming.sent
        sent -= {folder for folder in sent if any(is_within(name, folder) for name in tree.changed)}

    def _start(self) -> None:
        """Compare everything, since the depot is new."""
        tree = self.tree
        known, sent = self._channel.call("tracked")
        tree.listed.clear()
        tree.look(".")
        tree.list(".")
        for name in sorted(map(tree.name_of, known)):
            if tree.look(name) == FOLDER and name not in tree.listed:
                tree.list(name)
        self._wanted.update(name for name in sent if name in tree.versions and not self._is_private(name))
        tree.changed.update(tree.versions)
        for root in Environment().editable_roots():
            self._add_package(root)
        self._started_after = self._channel.n_failures

    def _add_package(self, root: Path) -> None:
        """Let the kernel import an editable package from the sent files, which follow its edits."""
        tree = self.tree
        name = tree.name_of(root)
        names = [tree.name_of(path) for _, path in walk(root)]
        has_no_place = self._is_users and name.startswith("../../")
        if has_no_place or any(each.endswith(".so") for each in names) or not tree.reach(name):
            return
        self._packages[root.stem] = parent_of(name)
        sizes = {each: size_in(tree.reach(each)) for each in names if not self._is_private(each)}
        self._wanted.update(small_files(sizes), (each for each in sizes if each.endswith(".py")))

    def _add_project(self) -> None:
        """List the project's new directories, and choose among its new files the small ones."""
        tree = self.tree
        is_outside = Boundary(tree.folder).is_outside
        new = (name for name in tree.changed if tree.versions[name] == FOLDER and name not in tree.listed)
        tree.explore([name for name in new if not is_outside(f"{name}/")], MODEST_FILES)
        files = [name for name in tree.changed - self._wanted if is_file(tree.versions[name])]
        files = [name for name in files if not is_outside(name) and not is_hidden(name)]
        candidates = self._unnamed.union(without_private(tree.folder, files))
        sizes = {name: size_in(tree.versions[name]) for name in candidates if tree.versions[name]}
        modules = {name: n_bytes for name, n_bytes in sizes.items() if name.endswith(".py")}
        self._unnamed = {*small_files(sizes), *small_files(modules)}

    def _send(self, named: Named, progress: Progress) -> dict[str, str]:
        """Bring the host up to date, and return the problems of the named files."""
        tree = self.tree
        for name in sorted(named.folders.difference(tree.listed)):
            is_above = tree.is_above(name)
            if is_above and (self._is_users or not is_project((tree.folder / name).resolve())):
                continue
            if tree.reach(name) == FOLDER:
                tree.list(name)
                tree.explore([] if is_above else [name], MODEST_FILES)
        for name in named.hidden - self._announced:
            tree.mark(name)
            self._announced.add(name)
        files = {name for name in named.files if name != self.notebook and is_file(tree.reach(name))}
        tree.changed |= (files - self._wanted - self._unnamed) | (files & self._problems.keys())
        tree.changed |= self._postponed
        new = files - self._wanted
        self._wanted |= files
        if not tree.changed:
            return {}
        if is_project(tree.folder):
            self._add_project()
        try:
            self._transfer(progress)
        except InterruptedError:  # the next cell must not wait for what this one has named
            self._wanted -= tree.changed | new
            raise
        others = (tree.changed & self._problems.keys()) - files - {self.notebook}
        untold = {name: text for name, text in self._problems.items() if name in others and text != _CHANGING}
        for text in sentences(untold):
            self._say(text)
        tree.changed.clear()
        tree.newly_listed.clear()
        tree.poll(self._wanted | self._unnamed)
        return {name: text for name, text in self._problems.items() if name in files}

    def _transfer(self, progress: Progress) -> None:
        tree = self.tree
        if tree.newly_listed:
            tree.changed.update(name for name in tree.versions if parent_of(name) in tree.newly_listed)
        versions = {name: tree.versions[name] for name in tree.changed}
        wanted = dict.fromkeys(tree.changed & (self._wanted | self._unnamed))
        self._problems = {name: text for name, text in self._problems.items() if name not in versions}
        offer = Offer(
            versions, list(tree.newly_listed), wanted, self._withheld(), self._above(), self._packages
        )
        unsure = self._offer(offer, progress)
        if unsure:
            contents = {name: local_content(tree.folder / name) or "unreadable" for name in unsure}
            versions = {name: versions[name] for name in unsure}
            self._offer(offer._replace(versions=versions, listed=[], wanted=dict(contents)), progress)

    def _withheld(self) -> dict[str, str]:
        tree = self.tree
        self._private.update(filter(may_be_credential, tree.changed))
        reasons = dict.fromkeys(filter(self._is_private, self._private - self._wanted), _CREDENTIAL)
        if self.notebook in tree.versions:
            reasons[self.notebook] = _NOTEBOOK
        files = {name: why for name, why in reasons.items() if is_file(tree.versions[name])}
        for name in tree.unusable:
            if version_of(tree.folder / name):
                files[UNUSABLE.sub("?", name)] = _UNUSABLE_NAME
        return files | dict.fromkeys(tree.withheld, _HIDDEN)

    def _above(self) -> dict[str, list[int]]:
        above = {}
        for path in () if self._is_users else self.tree.folder.parents:
            with contextlib.suppress(OSError):
                above[self.tree.name_of(path)] = list(map(digest, os.listdir(path)))  # noqa: PTH208 - faster
        return above

    def _offer(self, offer: Offer, progress: Progress) -> list[str]:
        """Upload what the depot demands of an offer, and return `Demand.unsure`."""
        folder = self.tree.folder
        demand = Demand(*self._channel.call("offer", *offer))
        self._problems |= demand.problems
        self._postponed -= {name for name in offer.versions if demand.remarks.get(name) != IN_USE}
        sizes = {
            name: size_in(offer.versions[name]) for name in sorted(demand.starts) if name in offer.wanted
        }
        new = {name: sizes[name] for name in sizes.keys() - self._announced - self._unnamed}
        self._announced.update(new)
        for text in (
            *sentences(self._postpone(demand.remarks)),
            *(text for _, text in announcements(folder, new, self._host)),
        ):
            self._say(text)
        n_bytes = sum(sizes.values()) - sum(demand.starts.values())
        for batch in batches((name, offer.versions[name], demand.starts[name]) for name in sizes):
            progress(
                f"sending {batch[0][0]} to {self._host}, {size(n_bytes)} to go. Keep this notebook open."
            )
            chunks = []
            for name, version, start in batch:
                try:
                    chunk = read_chunk(folder / name, name, version, start)
                except OSError as error:
                    self._problems[name] = f"{{}} cannot be read on your machine: {error.strerror}."
                    continue
                if chunk is None:
                    self._problems[name] = _CHANGING
                else:
                    chunks.append(chunk)
                    n_bytes -= len(chunk.data)
            self._problems |= self._postpone(self._channel.call("write", chunks))
        return [name for name in demand.unsure if name in offer.wanted]

    def _postpone(self, texts: Mapping[str, str]) -> dict[str, str]:
        """Name the files that are `IN_USE` once, and return the texts about the other files."""
        if new := {name for name, text in texts.items() if text == IN_USE} - self._postponed:
            self._postponed |= new
            self._say(IN_USE.format(some(sorted(new))))
        return {name: text for name, text in texts.items() if text != IN_USE}

    def _is_private(self, name: str) -> bool:
        return may_be_credential(name) and not name.endswith(".py") and not self.tree.hidden.asks_for(name)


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

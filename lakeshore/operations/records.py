"""The records of jobs: their projects' sources and configuration files, in the user's private directory.

``LAKESHORE_HOME/records`` has one `Manifest` for each state of a project, and each content once, in
``files``. The directory serves several planes, so a file in ``uses`` lists the jobs of each submission.
`ProjectFiles` decides which files are recorded.
"""

from __future__ import annotations

import contextlib
import heapq
import json
import os
import re
import stat
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path, PureWindowsPath
from typing import Any, Final, NamedTuple, Self, TypedDict

from blake3 import blake3

from lakeshore import settings
from lakeshore.analysis import modules
from lakeshore.analysis.editable import roots_of
from lakeshore.analysis.source_scan import strings_in
from lakeshore.base.credentials import is_private_variable
from lakeshore.base.file_version import FileVersion, modified_at
from lakeshore.base.posix import read_file
from lakeshore.base.text import plural, some
from lakeshore.errors import LakeshoreError, TransportError
from lakeshore.job_files.journal import FOLDER
from lakeshore.job_files.kept import journal_here
from lakeshore.job_files.view import SUFFIXES
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.contract import Plane
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import machine_id, short_id
from lakeshore.shipping.credentials import is_credential, may_be_credential
from lakeshore.tracking.accesses import unobserved
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.job_config import Record

OUTSIDE: Final = "outside"
_UNDER_WAY: Final = ".new"
_LONGEST_SUBMISSION_SECONDS: Final = 86400.0
_digests: Final[dict[str, tuple[FileVersion, str]]] = {}
ALSO_OF_DATA: Final = (".json", ".txt", ".xml")
FILE_BYTES: Final = 256 * 1024
LARGE_FILE_BYTES: Final = 4 * 1024**2
"""The limit for a Python source, and for a file that the job names."""
MOST_FILES: Final = 5000
MOST_BYTES: Final = 64 * 1024**2
MOST_ENTRIES: Final = 25_000
"""The effort for whatever may be data. Listing an entry costs 1."""
_OPENING_COST: Final = 10
DATA_FILES: Final = 500
"""A directory with more files than this that may be data gives none of them."""
_LISTED: Final = 3000
_TURN: Final = 100
_SKIPPED: Final = (".", "__pycache__", "node_modules", "site-packages")
_OF_ENVIRONMENTS: Final = frozenset({"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"})
_SEPARATORS: Final = re.compile(r"[\s='\",;<>|]+")
_LITERAL: Final = re.compile(rb"""["']([\w./~-]*+/[\w./-]*+)["'{]""")
_BESIDE: Final = re.compile(r"(\.\./)+\w[\w/-]*")


class Manifest(TypedDict):
    """One state of a project.

    Attributes
    ----------
    folder, root : str
        The notebook's directory, and the project's top.
    files : dict
        The digest, the size and the ``st_mtime_ns`` of each file, by its real path.
    imported : dict
        The digest of each module that the job runs in another version, because it was not reloaded.
    variables : dict
        The environment variables that the job's code names, without possible credentials.
    """

    folder: str
    root: str
    files: dict[str, list[Any]]
    imported: dict[str, str]
    variables: dict[str, str]


class Usage(NamedTuple):
    """What a job uses.

    Attributes
    ----------
    own : mapping
        The user's modules that its code leads to, as sequences that start with the file and the source.
    modules, texts : collection of str
        The other modules that it imports, and its strings, which may name files.
    """

    own: Mapping[str, Sequence[Any]] = {}
    modules: Collection[str] = ()
    texts: Collection[str] = ()
    packages: Mapping[str, str] = {}
    generators: Collection[str] = ()


def _folder() -> Path:
    return settings.home() / "records"


def _key_of(plane: Plane) -> str:
    path = capabilities(plane).path  # machines that share a home may each have a store at one path
    is_of_machine = path is not None and settings.home() not in path.parents
    return short_id(repr(plane), user_of(plane) or "", machine_id() if is_of_machine else "")


class Recording(contextlib.AbstractContextManager["Recording"]):
    """Records the project for the jobs that are submitted in its ``with`` block."""

    def __init__(self, plane: Plane) -> None:
        self._folder = _folder()
        self._contents = f"{self._folder / 'files'}{os.sep}"
        self._use = self._folder / "uses" / f"{_key_of(plane)}-{os.urandom(8).hex()}.jobs"
        self._project: ProjectFiles | None = None
        self._files: dict[str, list[Any]] = {}
        self._imported: dict[str, str] = {}
        self._usage: Usage | None = None
        self._record = Record(file="", at=time.time(), packages={}, generators=[])

    def __enter__(self) -> Self:
        with _explained():
            for each in (self._folder.parent, self._folder, self._use.parent, self._folder / "files"):
                each.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder.with_name(FOLDER).mkdir(mode=0o700, exist_ok=True)  # see `note_unseen`
            self._use.with_suffix(_UNDER_WAY).touch()  # `free` spares what is stored or touched from now on
            self.began_at = self._use.with_suffix(_UNDER_WAY).stat().st_mtime
        return self

    def __exit__(self, *error: object) -> None:
        with contextlib.suppress(OSError):  # then it counts as under way for a day
            self._use.with_suffix(_UNDER_WAY).unlink()

    def take(self, id: str, usage: Usage) -> Record:
        """Return the ``record`` option of a job. The project is only scanned for the first one."""
        if usage != self._usage:
            self._usage = usage
            self._record.update({"packages": dict(usage.packages), "generators": sorted(usage.generators)})
            with _explained(), unobserved():  # these reads are no inputs of the running cell
                self._add(usage)
        return self.share(id, self._record.copy())

    def _add(self, usage: Usage) -> None:
        if self._project is None:
            self._project = ProjectFiles([*usage.own, *usage.modules])
            self._record.update(self._project.commit())
            self._record["root"] = self._project.root
        sources = {
            os.path.realpath(file): source for file, source, *_ in usage.own.values() if file and source
        }
        found = self._project.take_new(usage.texts, sources.values())
        if self._record["file"] and not found:
            return
        self._files |= {path: entry for path in found if (entry := self._entry_of(path, found[path]))}
        for path, source in sources.items():
            if blake3(source).hexdigest(16) not in self._files.get(path, ()):
                self._imported[path] = self._stored(source)
        named = set(usage.texts).union(*map(strings_in, sources.values())).intersection(os.environ)
        manifest = Manifest(
            folder=self._project.folder,
            root=self._project.root,
            files=self._files,
            imported=self._imported,
            variables={
                name: os.environ[name] for name in named if not is_private_variable(name, os.environ[name])
            },
        )
        data = json.dumps(manifest, sort_keys=True).encode()
        self._record["file"] = str(self._folder / f"{blake3(data).hexdigest(16)}.json")
        self._write(self._record["file"], data)

    def share(self, id: str, record: Record) -> Record:
        """Keep a record for as long as this job exists, and return it."""
        with _explained(), self._use.open("a", encoding="utf-8") as file:
            file.write(f"{id} {PureWindowsPath(record['file']).name}\n")
        return record

    def _entry_of(self, path: str, version: FileVersion) -> list[Any] | None:
        """Store a file's content, and return its entry of the manifest, or None if it cannot be read."""
        known, digest = _digests.get(path, (None, ""))
        if known != version or not _touch(self._contents + digest):
            is_settled = version.is_settled()
            if (data := read_file(path)) is None:
                return None
            digest = self._stored(data)
            if is_settled:
                _digests[path] = version, digest
        return [digest, *version.portable]

    def _stored(self, data: bytes) -> str:
        digest = blake3(data).hexdigest(16)
        self._write(self._contents + digest, data)
        return digest

    def _write(self, path: str, data: bytes) -> None:
        if not _touch(path) or read_file(path) != data:  # a power cut may have emptied it
            draft = f"{path}.{self._use.name}"
            with open(draft, "wb") as file:  # noqa: PTH123 - several times as fast
                file.write(data)
            os.replace(draft, path)  # noqa: PTH105 - as above


def _touch(path: str) -> bool:
    try:
        os.utime(path)
    except FileNotFoundError:
        return False
    return True


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise LakeshoreError(
            f"nothing was submitted, because the project's files cannot be recorded in {_folder()}: "
            f"{error.strerror}. Free some space there, or set LAKESHORE_HOME to another directory."
        ) from None


def files_of(record: object) -> dict[str, str] | None:
    """Return the digest of each file by its path below the project's top, as the job has it.

    Files beside the project are below `OUTSIDE`. Return None if this user does not have the record.
    """
    if (manifest := manifest_of(record)) is None:
        return None
    digests = {path: digest for path, (digest, *_) in manifest["files"].items()} | manifest["imported"]
    return {_name_in(manifest, path): digest for path, digest in digests.items()}


def writers_since(record: object, at: float) -> dict[str, set[str]]:
    """Return the jobs of this machine that have written each file since a time, by its key in `files_of`."""
    manifest, journal = manifest_of(record), journal_here(at)
    journal.refresh()
    entries = journal.of_path.items()
    return (
        {_name_in(manifest, path): {each.job for each in found} for path, found in entries}
        if manifest
        else {}
    )


def _name_in(manifest: Manifest, path: str) -> str:
    """Return the key of `files_of` for an absolute path."""
    root = manifest["root"].rstrip(os.sep) + os.sep
    name = path.removeprefix(root) if path.startswith(root) else OUTSIDE + os.path.splitdrive(path)[1]
    return name.replace(os.sep, "/")


def manifest_of(record: Any) -> Manifest | None:
    """Return the manifest of a ``record`` option if this user has it. The option is untrusted."""
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
        manifest: Manifest = json.loads((_folder() / PureWindowsPath(record["file"]).name).read_bytes())
        return manifest
    return None


def content_of(digest: str) -> bytes | None:
    """Return the content of a recorded file, or None if it is gone or damaged."""
    data = read_file(str(_folder() / "files" / digest))
    return data if data is not None and blake3(data).hexdigest(16) == digest else None


def contents_of(id: str, record: object) -> dict[str, bytes]:
    """Return the contents of `files_of` a job's record, or raise an error unless all are here."""
    if record is None:
        raise LakeshoreError(f"job {id} has no record of its project. Only the magics record one.")
    files = files_of(record)
    found = {name: data for name, digest in (files or {}).items() if (data := content_of(digest)) is not None}
    if files is None or len(found) < len(files):
        raise LakeshoreError(
            f"the files that were recorded with job {id} are missing from {_folder()}. Use the machine, the "
            "account and the LAKESHORE_HOME from which the job was submitted."
        )
    return found


def write_project(plane: Plane, id: str, folder: str | None) -> tuple[Path, int]:
    """Write a job's recorded files into a directory. Return it, and the number of files."""
    if privacy := existing_row(plane, id, "fetch").get("private"):
        raise LakeshoreError(privacy)
    contents = contents_of(id, getattr(stored_envelope(plane.envelope(id)), "cfg", {}).get("record"))
    top = Path(folder or f"project-{id[-6:].lower()}").expanduser()
    present = {name for name in contents if os.path.lexists(top / name)}
    if differing := sorted(name for name in present if read_file(str(top / name)) != contents[name]):
        raise LakeshoreError(
            f"nothing was written, because {top} has another version of {some(differing)}. Choose a new "
            "directory."
        )
    try:
        top.mkdir(mode=0o700, parents=True, exist_ok=True)  # the originals may be private
        for name in contents.keys() - present:
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).touch(0o777 if contents[name].startswith(b"#!") else 0o666, exist_ok=False)
            (top / name).write_bytes(contents[name])
    except OSError as error:
        raise LakeshoreError(f"cannot write the project: {error}. Choose another directory.") from None
    return top, len(contents)


def record_text(record: Any) -> str:
    """Summarize a ``record`` option, which is untrusted, for ``show``."""
    if type(record) is not dict:
        return ""
    files = files_of(record)
    parts = ["files not available here" if files is None else f"{len(files):,} {plural(len(files), 'file')}"]
    if commit := commit_of(record):
        parts.append(f"commit {commit}")
    match record:
        case {"generators": [_, *_] as names}:
            parts.append(f"random state of {', '.join(map(str, names))}")
    match record:
        case {"as_of": [_, original]}:
            parts.append(f"rerun of {original}")
    return "; ".join(parts)


def commit_of(record: Mapping[str, Any]) -> str:
    """Return a record's commit for display, or "" if it has none."""
    commit = str(record.get("commit", ""))[:12]
    return f"{commit} with uncommitted changes" if record.get("is_dirty") else commit


def free(plane: Plane, deleted: Collection[str] | None = None) -> None:
    """Delete the records that no job has. Only the `deleted` jobs of the plane are looked up, or else all."""
    # A later prune frees what this one has left. The `Recording` reads the clock of the file system.
    with contextlib.suppress(OSError, LakeshoreError), Recording(plane) as own:
        folder, key, needed, before = _folder(), _key_of(plane), set[str](), own.began_at
        for use in {each.with_suffix(".jobs") for each in folder.glob("uses/*")}:
            began_at = modified_at(use.with_suffix(_UNDER_WAY), 0.0)
            lines = use.read_text("utf-8").splitlines() if use.exists() else []
            names = dict(line.partition(" ")[::2] for line in lines)
            is_asked = use.name.startswith(key) and (deleted is None or not names.keys().isdisjoint(deleted))
            if began_at > own.began_at - _LONGEST_SUBMISSION_SECONDS:
                before = min(before, began_at)
            elif not names or (is_asked and not any(map(plane.get, names))):
                use.unlink(missing_ok=True)
                use.with_suffix(_UNDER_WAY).unlink(missing_ok=True)
                continue
            needed.update(names.values())
        for name in list(needed):
            manifest = manifest_of({"file": name})
            if manifest is not None:
                needed.update(manifest["imported"].values(), (each[0] for each in manifest["files"].values()))
        for path in [*folder.glob("*.json*"), *folder.glob("files/*")]:
            if path.name not in needed and modified_at(path, before) < before:
                path.unlink()


def _real(entry: os.DirEntry[str]) -> str:
    return os.path.realpath(entry) if entry.is_symlink() else entry.path


class ProjectFiles:
    """The files around the working directory, and around the user's modules among those that are `used`."""

    def __init__(self, used: Iterable[str]) -> None:
        self.folder = ""
        with contextlib.suppress(OSError):  # it was deleted
            self.folder = os.path.realpath(os.curdir)
        self._above = {str(each) for each in Path(os.path.realpath(os.path.expanduser("~/x"))).parents}  # noqa: PTH111 - it raises no error
        self.root = self._top_of(self.folder)
        self._own = os.path.realpath(settings.home()) + os.sep
        self._seen = {self._own[:-1]}
        self._new: dict[str, FileVersion] = {}
        self._n_files = self._n_bytes = self._n_entries = 0
        tops = sorted({name.partition(".")[0] for name in used})
        self._scan([self.folder, *(each for top in tops for each in self._folders_of(top)), self.root])

    def _top_of(self, folder: str) -> str:
        for each in (Path(folder), *Path(folder).parents):
            if str(each) in self._above:
                break
            if os.path.lexists(each / ".git") or os.path.lexists(each / "pyproject.toml"):
                return str(each)
        return folder

    def _folders_of(self, top: str) -> list[str]:
        """Return the directories of one of the user's modules, and the top of an editable one's project."""
        editable = roots_of(top)
        location = None if editable or modules.is_standard_or_ours(top) else modules.find_own(top)
        places = map(os.path.realpath, editable or (location.folders or location.places if location else ()))
        folders = [each if os.path.isdir(each) else str(Path(each).parent) for each in places]  # noqa: PTH112 - it raises no error
        folders += [self._top_of(each) for each in folders if editable]
        return [each for each in folders if each not in self._above]

    def _scan(self, folders: list[str]) -> None:
        for cost in self._in_turns(folders):
            self._n_entries += cost
            if self._is_full():
                return

    def _is_full(self) -> bool:
        return self._n_entries > MOST_ENTRIES or self._n_files >= MOST_FILES or self._n_bytes > MOST_BYTES

    def _in_turns(self, folders: list[str]) -> Iterator[int]:
        """Walk whichever directory has cost least so far, so that data cannot crowd out its siblings."""
        waiting = [(0, n, self._walk(each)) for n, each in enumerate(folders)]
        while waiting:
            spent, n, walk = heapq.heappop(waiting)
            if (cost := next(walk, None)) is not None:
                yield cost
                heapq.heappush(waiting, (spent + cost, n, walk))

    def _walk(self, folder: str) -> Iterator[int]:
        """Add the files in and below a directory, and yield the cost of each directory."""
        if folder in self._seen or (
            folder != self.folder and is_credential(f"{folder.rpartition(os.sep)[2]}/")
        ):
            return
        self._seen.add(folder)
        folders, files, doubtful = [], [], []
        is_top = folder in (self.folder, self.root)
        with contextlib.suppress(OSError), os.scandir(folder) as listing:
            n_others = 0
            for each in islice(listing, None if is_top else _LISTED):
                name = each.name
                if name in _OF_ENVIRONMENTS and not is_top:
                    return
                if name.startswith(_SKIPPED):
                    continue
                if name.endswith(ALSO_OF_DATA):
                    doubtful.append(each)
                elif name.endswith(SUFFIXES):
                    files.append(each)
                    continue
                elif each.is_dir(follow_symlinks=False) or (each.is_symlink() and os.path.isdir(each)):  # noqa: PTH112 - as above
                    folders.append(_real(each))
                    continue
                n_others += 1
                if n_others % _TURN == 0 and not is_top:
                    yield _TURN
        for path in sorted(map(_real, files))[:_LISTED]:
            self._add(path, LARGE_FILE_BYTES if path.endswith(".py") else FILE_BYTES)
        yield 1 if files else _OPENING_COST
        for path in sorted(map(_real, doubtful if len(doubtful) <= DATA_FILES else ())):
            self._add(path, FILE_BYTES)
            yield _OPENING_COST
        if sys.platform != "darwin" or folder not in self._above:  # macOS would ask about ~/Documents
            yield from self._in_turns(sorted(set(folders) - self._above))

    def _add(self, path: str, most_bytes: int) -> None:
        if self._n_bytes > 2 * MOST_BYTES:
            return
        name = path.rpartition(os.sep)[2]
        is_secret = may_be_credential if name.endswith(".txt") else is_credential
        if path in self._seen or is_secret(name.removesuffix(".py")):
            return
        try:
            status = os.stat(path)  # noqa: PTH116 - twice as fast
        except (OSError, ValueError):
            return
        if stat.S_ISREG(status.st_mode) and status.st_size <= most_bytes and not path.startswith(self._own):
            self._seen.add(path)
            self._new[path] = FileVersion.of(status)
            self._n_files += 1
            self._n_bytes += status.st_size

    def take_new(self, texts: Iterable[str], sources: Iterable[bytes]) -> dict[str, FileVersion]:
        """Add the files that some texts and sources name. Return those that no earlier call has returned."""
        texts = [*texts, *(each.decode() for source in sources for each in _LITERAL.findall(source))]
        short = [text for text in texts if len(text) < 4096 and "." in text and "\0" not in text]
        words = sorted({*short, *(word for text in short for word in _SEPARATORS.split(text))})
        for word in islice((each for each in words if each.endswith(SUFFIXES)), DATA_FILES):
            with contextlib.suppress(OSError, ValueError):
                if not is_credential(word.replace(os.sep, "/")):
                    self._add(os.path.realpath(os.path.expanduser(word)), LARGE_FILE_BYTES)  # noqa: PTH111 - as above
        # As in ``Path("../configs") / name``, in a project without a top.
        beside = [os.path.realpath(word) for word in words if self.folder and _BESIDE.fullmatch(word)]
        self._scan([each for each in beside if each not in self._above and not self._is_full()])
        new, self._new = self._new, {}
        return new

    def commit(self) -> Any:
        """Return the entries of `Record` about the commit."""
        folders = [
            each for each in (Path(self.folder), *Path(self.folder).parents) if str(each) not in self._above
        ]
        if top := next((each for each in folders if os.path.lexists(each / ".git")), None):
            from lakeshore.shipping.git_trees.git import Repository  # other projects do not need it

            with contextlib.suppress(OSError, TransportError):  # git is not installed, or hangs
                commit, is_dirty = Repository(top).head(with_status=not self._is_full())
                return {"commit": commit} | ({"is_dirty": True} if is_dirty else {}) if commit else {}
        return {}

"""Pack the current state of a git work tree, together with a stamp that identifies the code.

The user's files, index and repository are not modified: changed and new files are staged in a temporary index
and object directory. No hook, file monitor or pager runs, and the repository is not locked.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, NamedTuple
from urllib.parse import urlsplit, urlunsplit

from lakeshore.analysis.modules import PACKAGE_FOLDERS
from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.errors import TransportError
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.shipping.hidden import CLUTTER, INCLUDE_FILE, HiddenFiles, how_to_send

TREE_BYTES: Final = 256 * 1024 * 1024
"""The maximum total size of the files in a work tree."""
TREE_FILES: Final = 50_000
IGNORE_FILE: Final = ".lakeshoreignore"
STORAGE: Final = "code"
"""The name of the storage for code archives on a control plane."""
_NOT_MISSED: Final = CLUTTER | {".gitattributes", ".gitignore", IGNORE_FILE, INCLUDE_FILE}
"""Hidden names that no job needs, which are left out without a warning."""
_SECONDS: Final = 120.0
_READ: Final = 1024 * 1024
_GIT_VARIABLES: Final = (
    "GIT_CONFIG",
    "GIT_EXEC_PATH",
    "GIT_CEILING_DIRECTORIES",
    "GIT_DISCOVERY_ACROSS_FILESYSTEM",
)
"""Prefixes of the GIT_ variables that are passed to git. The others could select another repository."""
_QUIET: Final = (
    *("-c", f"core.hooksPath={os.devnull}"),
    *("-c", "core.fsmonitor=false"),
    *("-c", "core.safecrlf=false"),
    *("-c", "core.splitIndex=false"),
    *("-c", "gc.auto=0"),
)
_SCP: Final = re.compile(r"(?:([^@/\s]*)@)?([^:/@\s]+):(?!//)(.*)", re.DOTALL)
_LFS: Final = b"version https://git-lfs.github.com/spec/"
_POINTER_BYTES: Final = 1024


class CodeUnavailable(TransportError):
    """The code cannot be packed with git. The function can still be sent by value."""

    code = "code_unavailable"


class Repository:
    """A git work tree, identified by its top-level directory."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self._excluding = [top]

    def apply_exclusions(self, folder: Path) -> None:
        """Also leave out what the `INCLUDE_FILE` in the directory that a job is from excludes."""
        self._excluding = sorted({self.top, folder})

    def excluded_among(self, names: list[bytes]) -> set[bytes]:
        """Return those of the work tree's paths that are excluded."""
        excluded: set[bytes] = set()
        for folder in self._excluding:
            if os.path.lexists(folder / INCLUDE_FILE):
                hidden = HiddenFiles(folder, excludes_any=True)
                for name in names:
                    if hidden.excludes(os.path.relpath(self.top / os.fsdecode(name), folder)):
                        excluded.add(name)
        return excluded

    @classmethod
    def find(cls, folder: Path) -> Repository | None:
        """Return the work tree that contains `folder`, or None if there is none or git is not installed.

        Raises
        ------
        CodeUnavailable
            If git rejects the repository because it belongs to another user.
        """
        if not folder.is_dir():
            return None
        try:
            result = _run(folder, ["rev-parse", "--show-toplevel"], {}, check=False)
        except FileNotFoundError:
            return None
        if result.returncode:
            if b"dubious ownership" in result.stderr:
                raise CodeUnavailable(
                    f"git refuses to read {str(folder)!r}, because it belongs to another user. "
                    f"If you trust the repository, run: git config --global --add safe.directory {folder}"
                )
            return None
        return cls(Path(os.fsdecode(result.stdout.rstrip(b"\n"))))

    def head(self, *, with_status: bool) -> tuple[str, bool]:
        """Return the commit, or "" if there is none, and whether tracked files but notebooks have changed."""
        commit = _run(self.top, ["rev-parse", "-q", "--verify", "HEAD"], {}, check=False).stdout
        status = ["status", "--porcelain", "-uno", "--ignore-submodules", "--", ":!*.ipynb"]
        return commit.decode().strip(), with_status and bool(_run(self.top, status, {}, check=False).stdout)

    def state(self) -> tuple[Any, ...]:
        """Return a fingerprint of HEAD, the staged changes and the modified files, for detecting changes."""
        head = _run(self.top, ["rev-parse", "-q", "--verify", "HEAD"], {}, check=False).stdout
        files = _run(self.top, ["ls-files", "-z", "-v", "-c", "-o", "-m", "--exclude-standard"], {}).stdout
        changed = {row[2:] for row in _split(files) if not row.startswith(b"H ")}
        changed.update(os.fsencode(folder / INCLUDE_FILE) for folder in self._excluding)  # even if ignored
        staged = _run(self.top, ["diff-index", "--cached", "-z", "HEAD"], {}, check=False).stdout
        return head, staged, tuple((name, _stamp(self.top, name)) for name in sorted(changed))


class _File(NamedTuple):
    """A file in a git tree, with the hash of its blob."""

    path: str
    hash: str
    size: int
    executable: bool


class _StagedTree:
    """A work tree that is staged in a temporary index and object directory inside `scratch`.

    `files` lists the regular files, `stamp` is the git part of the code stamp, and `notes` explains which
    files were omitted and why.
    """

    def __init__(self, repository: Repository, scratch: Path) -> None:
        top = repository.top
        self._repository = repository
        self._top = top
        self._env: dict[str, str] = {}
        self.notes: list[str] = []
        paths = self._git("rev-parse", "--git-path", "index", "--git-path", "objects").stdout.splitlines()
        index, objects = (top / os.fsdecode(path) for path in paths)
        (scratch / "objects").mkdir()
        self._env = {
            "GIT_INDEX_FILE": str(scratch / "index"),
            "GIT_OBJECT_DIRECTORY": str(scratch / "objects"),
            "GIT_ALTERNATE_OBJECT_DIRECTORIES": _quoted(objects),
        }
        # Preserve the index's mtime: git rechecks files that were edited in the second it was written.
        with contextlib.suppress(FileNotFoundError), index.open("rb") as source:
            with (scratch / "index").open("xb") as target:
                shutil.copyfileobj(source, target)
            times = os.fstat(source.fileno())  # use the open file, because git may replace the index
            os.utime(scratch / "index", ns=(times.st_atime_ns, times.st_mtime_ns))
        ignore = []
        if (top / IGNORE_FILE).is_file():
            ignore = ["-X", str(top / IGNORE_FILE)]
        self._stage(ignore)
        tree = self._tree_without(ignore, self._env)
        commit = self._line("rev-parse", "-q", "--verify", "HEAD^{commit}") or None
        head_tree = self._line("rev-parse", "-q", "--verify", "HEAD^{tree}")
        if ignore and commit is not None:
            env = {**self._env, "GIT_INDEX_FILE": str(scratch / "index-head")}
            _run(top, ["read-tree", "HEAD"], env)
            head_tree = self._tree_without(ignore, env)
        branch = self._line("symbolic-ref", "-q", "--short", "HEAD") or None
        self.files, submodules = self._list(tree)
        _check_size([(file.path, file.size) for file in self.files])
        self.stamp: dict[str, Any] = {
            "backend": "git",
            "remote": self._remote(branch),
            "commit": commit if tree == head_tree else tree,
            "base": commit,
            "branch": branch,
            "dirty": tree != head_tree,
            "tree": tree,
            "submodules": submodules,
        }

    def _git(self, *args: str, input: bytes = b"", check: bool = True) -> Any:
        return _run(self._top, list(args), self._env, input=input, check=check)

    def _line(self, *args: str) -> str:
        return str(self._git(*args, check=False).stdout.decode("utf-8", "replace").strip())

    def _tree_without(self, ignore: list[str], env: dict[str, str]) -> str:
        """Remove the ignored files from the index in `env`, and return the hash of the resulting tree."""
        if ignore:
            ignored = _run(self._top, ["ls-files", "-z", "-c", "-i", *ignore], env).stdout
            if ignored:
                _run(self._top, ["update-index", "-z", "--force-remove", "--stdin"], env, input=ignored)
        return _run(self._top, ["write-tree"], env).stdout.decode().strip()

    def _stage(self, ignore: list[str]) -> None:
        """Add the changed and new files to the index."""
        # Include files that the index marks as unchanged. Files outside a sparse checkout stay as in HEAD.
        indexed = _split(self._git("ls-files", "-z", "-v", "-c").stdout)
        marked = [row[2:] for row in indexed if row[:1].islower() or row[:1] == b"S"]
        existing = b"".join(name + b"\0" for name in marked if _stamp(self._top, name) is not None)
        if existing:
            for flag in ("--no-assume-unchanged", "--no-skip-worktree"):
                self._git("update-index", flag, "-z", "--stdin", input=existing)
        new = _split(self._git("ls-files", "-z", "-o", "--exclude-standard", *ignore).stdout)
        nested = [name for name in new if name.endswith(b"/")]
        self._note(nested, "a nested repository that is not a submodule")
        new = self._without_private([name for name in new if not name.endswith(b"/")])
        modified = _split(self._git("ls-files", "-z", "-m").stdout)
        excluded = self._repository.excluded_among([*new, *(row[2:] for row in indexed)])
        if excluded:
            self._git("update-index", "-z", "--force-remove", "--stdin", input=b"\0".join([*excluded, b""]))
        names = [name for name in dict.fromkeys((*new, *modified)) if name not in excluded]
        stamps = [(os.fsdecode(name), _stamp(self._top, name)) for name in names]
        _check_size([(name, stamp.portable.size_bytes if stamp else 0) for name, stamp in stamps])
        if names:
            flags = ("--add", "--remove", "--replace")
            self._git("update-index", "-z", *flags, "--stdin", input=b"".join(name + b"\0" for name in names))

    def _without_private(self, untracked: list[bytes]) -> list[bytes]:
        """Leave out the hidden ones and the credentials among the untracked files."""
        hidden = HiddenFiles(self._top)
        names = {name: os.fsdecode(name) for name in untracked}
        withheld = {name for name in untracked if hidden.withholds(names[name])}
        self._note(
            sorted(name for name in withheld if _NOT_MISSED.isdisjoint(names[name].split("/"))),
            f"hidden, and not tracked by git. {how_to_send('that directory')}",
        )
        rest = [name for name in untracked if name not in withheld]
        data = (name for name in rest if not name.endswith(b".py"))  # the job may import `auth`
        keys = {name for name in data if may_be_credential(names[name]) and not hidden.asks_for(names[name])}
        self._note(sorted(keys), "named like a credential, and not tracked by git")
        return [name for name in rest if name not in keys]

    def _note(self, names: list[bytes], reason: str) -> None:
        if names:
            shown = some([repr(name.decode("utf-8", "backslashreplace")) for name in names])
            self.notes.append(f"{shown}: {reason}")

    def _remote(self, branch: str | None) -> str:
        """Return the URL of the branch's remote or any other remote, without credentials, or ``"local"``."""
        name = ""
        if branch is not None:
            name = self._line("config", "--get", f"branch.{branch}.remote")
        url = self._line("config", "--get", f"remote.{name or 'origin'}.url")
        if not url:
            remotes = self._line("config", "--get-regexp", r"^remote\..*\.url$")
            first = remotes.partition("\n")[0]
            url = first.partition(" ")[2]  # each line is a key and its value
        return clean_url(url) or "local"

    def _list(self, tree: str) -> tuple[list[_File], list[dict[str, str]]]:
        """Return the regular files and the submodules of a tree."""
        files: list[_File] = []
        submodules: list[dict[str, str]] = []
        links = []
        undecodable = []
        for row in _split(self._git("ls-tree", "-r", "-z", "-l", "--full-tree", tree).stdout):
            fields, _, name = row.partition(b"\t")
            mode, kind, hash, size = fields.split()
            try:
                path = name.decode()
            except UnicodeDecodeError:
                undecodable.append(name)
                continue
            if kind == b"commit":
                submodules.append({"path": path, "commit": hash.decode()})
            elif mode == b"120000":
                links.append(name)
            elif size == b"BAD":  # newer versions of git report a missing blob instead of failing
                raise _partial(self._top)
            else:
                files.append(_File(path, hash.decode(), int(size), mode == b"100755"))
        self._note(
            [module["path"].encode() for module in submodules], "a submodule, whose files are not sent"
        )
        self._note(links, "a symbolic link")
        self._note(undecodable, "a name that is not valid UTF-8")
        return files, submodules

    @contextlib.contextmanager
    def reader(self) -> Iterator[Callable[[_File], Iterator[bytes]]]:
        """Provide a function that yields a file's content. Read each file completely before the next one."""
        process = subprocess.Popen(  # noqa: S603 - git, with fixed arguments
            ["git", *_QUIET, "-C", str(self._top), "cat-file", "--batch"],  # noqa: S607 - the user's own git
            env=_environment(self._env),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        stdin = process.stdin
        stdout = process.stdout
        assert stdin is not None
        assert stdout is not None

        def read(file: _File) -> Iterator[bytes]:
            ended = CodeUnavailable(f"git exited while reading {file.path!r}; try `git fsck`")
            try:
                stdin.write(file.hash.encode() + b"\n")
                stdin.flush()
            except OSError:
                raise ended from None
            header = stdout.readline().split()
            if len(header) != 3 or header[1] != b"blob" or int(header[2]) != file.size:
                raise CodeUnavailable(
                    f"git could not find the content of {file.path!r}. Run `git fsck` to check the "
                    "repository."
                )
            remaining = file.size
            while remaining:
                part = stdout.read(min(remaining, _READ))
                if not part:
                    raise ended
                remaining -= len(part)
                yield part
            stdout.read(1)

        try:
            yield read
        finally:
            with contextlib.suppress(OSError):
                stdin.close()
            stdout.close()
            process.kill()
            process.wait()


@dataclass(frozen=True, slots=True)
class PackedTree:
    """A packed work tree.

    Attributes
    ----------
    stamp : dict
        The git fields ``remote commit branch dirty tree submodules``, the archive's ``digest``, and the
        storage fields ``archiveKey storageName sizeBytes backend``.
    paths : frozenset of str
        The files in the archive.
    notes : list of str
        Which files were omitted, and why.
    archive : file
        The archive, positioned at its start. It stays open until the ``with`` block exits.
    """

    stamp: dict[str, Any]
    paths: frozenset[str]
    notes: list[str]
    archive: IO[bytes]


@contextlib.contextmanager
def shipped(repository: Repository) -> Iterator[PackedTree]:
    """Pack the current state of the work tree.

    Raises
    ------
    CodeUnavailable
        If git cannot be used.
    TransportError
        If the tree is too large for a worker to unpack. The message lists the largest files.
    """
    from lakeshore.shipping.git_trees.archive import BOUNDS, Entry, Names, pack

    with (
        tempfile.TemporaryDirectory(prefix="lakeshore-git-", ignore_cleanup_errors=True) as scratch,
        tempfile.TemporaryFile(prefix="lakeshore-code-") as archive,
    ):
        tree = _StagedTree(repository, Path(scratch))
        files: list[_File] = []
        faults: list[str] = []
        names = Names()
        for file in sorted(tree.files):
            fault = names.add(file.path)
            if fault is None:
                files.append(file)
            else:
                faults.append(f"{file.path!r} {fault}")
        if faults:
            note = "; ".join(faults[:3])
            if len(faults) > 3:
                note += f" and {len(faults) - 3:,} more"
            tree.notes.append(note)
        pointers: list[str] = []
        with tree.reader() as read:

            def content(file: _File) -> Iterator[bytes]:
                for part in read(file):
                    if file.size <= _POINTER_BYTES and part.startswith(_LFS):
                        pointers.append(file.path)
                    yield part

            entries = (Entry(file.path, file.size, content(file), file.executable) for file in files)
            packed = pack(entries, archive)
        archive.seek(0)
        if pointers:
            tree.notes.append(
                f"{len(pointers):,} Git LFS pointers ({pointers[0]!r}), whose content is not sent"
            )
        if packed.unpacked_bytes > max(BOUNDS.ratio_from, BOUNDS.ratio * packed.size_bytes):
            raise _too_large(
                "the git working tree cannot be uploaded, because it compresses too well. Workers reject an "
                f"archive that unpacks to more than {BOUNDS.ratio} times its compressed size",
                [(file.path, file.size) for file in files],
            )
        stamp = {
            **tree.stamp,
            "digest": packed.digest,
            "archiveKey": f"{packed.digest.removeprefix('sha256:')}.tar.gz",
            "storageName": STORAGE,
            "sizeBytes": packed.size_bytes,
        }
        yield PackedTree(stamp, frozenset(file.path for file in files), tree.notes, archive)


def ignored_among(folder: Path, names: list[str]) -> set[str]:
    """Return those of the relative paths that git or `IGNORE_FILE` ignores, or all if git fails."""
    if not names or not any(os.path.lexists(path / ".git") for path in (folder, *folder.parents)):
        return set()
    # Unlike `git check-ignore`, this accepts a tree that has submodules and links to directories.
    listing = ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"]
    try:
        ignored = set(map(os.fsdecode, _split(_run(folder, listing, {}).stdout)))
        if any(os.path.lexists(path / IGNORE_FILE) for path in (folder, *folder.parents)):
            listing = ["ls-files", "-z", "-c", "-o", "-i", f"--exclude-per-directory={IGNORE_FILE}"]
            ignored.update(map(os.fsdecode, _split(_run(folder, listing, {}).stdout)))
    except (OSError, CodeUnavailable):
        return set(names)
    folders = tuple(name for name in ignored if name.endswith("/"))
    return {name for name in names if name in ignored or name.startswith(folders) or "./" in folders}


def clean_url(url: str) -> str:
    """Return a remote's URL without user, password, query and fragment, any of which may be a secret.

    The user name in an SSH URL is kept, because the host needs it and it is not a secret.
    """
    url = url.strip()
    if "://" not in url:
        match = _SCP.fullmatch(url)
        if match is None:
            return url
        login, host, path = match.groups()
        return f"{_user_prefix(login)}{host}:{path}"
    try:
        parts = urlsplit(url)
    except ValueError:
        return ""
    login, _, host = parts.netloc.rpartition("@")
    if parts.scheme in ("ssh", "git+ssh"):
        host = _user_prefix(login) + host
    return urlunsplit((parts.scheme, host, parts.path, "", ""))


def _user_prefix(login: str | None) -> str:
    """Return ``user@`` for ``user`` or ``user:password``, and an empty string if there is no login."""
    if not login:
        return ""
    user, _, _ = login.partition(":")
    return f"{user}@"


def _too_large(fault: str, sizes: list[tuple[str, int]]) -> TransportError:
    """Return the error for a tree that exceeds a limit. The message lists the largest files."""
    largest = sorted(sizes, key=lambda item: -item[1])[:5]
    names = ", ".join(f"{path!r} ({size:,} bytes)" for path, size in largest)
    return TransportError(
        f"push_code: {fault}. The largest files are {names}. To exclude files that the job does not need, "
        f"list them in {IGNORE_FILE} (same syntax as .gitignore). Alternatively, submit with "
        "transport='pickle'."
    )


def _check_size(sizes: list[tuple[str, int]]) -> None:
    total = sum(size for _, size in sizes)
    for amount, unit, limit in ((total, "bytes", TREE_BYTES), (len(sizes), "files", TREE_FILES)):
        if amount > limit:
            excess = f"it has {amount:,} {unit}, but the limit is {limit:,}"
            raise _too_large(f"the git working tree is too large to upload: {excess}", sizes)


def _stamp(top: Path, name: bytes) -> FileVersion | None:
    try:
        return FileVersion.of((top / os.fsdecode(name)).lstat())
    except OSError:
        return None


def _split(output: bytes) -> list[bytes]:
    return [row for row in output.split(b"\0") if row]


def _quoted(folder: Path) -> str:
    """Quote a path, if necessary, for a list that git splits at colons."""
    text = str(folder)
    if ":" not in text and not text.startswith('"'):
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _environment(changes: dict[str, str]) -> dict[str, str]:
    """Return an environment in which git cannot be redirected to another repository, and never prompts."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("GIT_") or name.startswith(_GIT_VARIABLES)
    }
    quiet = {"GIT_OPTIONAL_LOCKS": "0", "GIT_TERMINAL_PROMPT": "0", "GIT_NO_LAZY_FETCH": "1", "LC_ALL": "C"}
    return {**inherited, **quiet, **changes}


def _partial(folder: Path) -> CodeUnavailable:
    return CodeUnavailable(
        f"{str(folder)!r} is a partial clone, and some of its content is missing. "
        "To download it, run: git fetch --refetch --no-filter"
    )


def _run(
    folder: Path, args: list[str], env: dict[str, str], *, input: bytes = b"", check: bool = True
) -> subprocess.CompletedProcess[bytes]:
    try:
        result = subprocess.run(  # noqa: S603 - git, with fixed arguments
            ["git", *_QUIET, "-C", str(folder), *args],  # noqa: S607 - the user's own git
            env=_environment(env),
            input=input,
            capture_output=True,
            timeout=_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise CodeUnavailable(
            f"the command `git {args[0]}` timed out after {_SECONDS:g} s in {str(folder)!r}"
        ) from None
    if check and result.returncode:
        message = " ".join(result.stderr.decode("utf-8", "replace").split())[:300]
        if "promisor" in message or "lazy fetching" in message:
            raise _partial(folder)
        raise CodeUnavailable(f"git {args[0]} in {str(folder)!r} failed: {message}")
    return result


def roots(top: Path, file: Path, module: str, search: list[str], *, package: bool) -> list[str] | None:
    """Return the directories that a worker should import from, relative to the work tree `top`.

    The module's own import root comes first. It is followed by the entries of `search`, the submitter's
    ``sys.path``, that are inside the tree. Return None if the module's file path does not match its name.
    """
    top = top.resolve()
    folder = file.resolve().parent
    parts = module.split(".")
    for part in reversed(parts if package else parts[:-1]):
        if folder.name != part:
            return None
        folder = folder.parent
    if (not package and file.stem.partition(".")[0] != parts[-1]) or not folder.is_relative_to(top):
        return None
    # Exclude installed packages, such as those of a .venv inside the tree.
    paths = [Path(entry or ".").resolve() for entry in search]
    paths = [path for path in paths if path.name not in PACKAGE_FOLDERS and path.suffix != ".zip"]
    inside = [path for path in (folder, *paths) if path.is_relative_to(top)]
    return list(dict.fromkeys(path.relative_to(top).as_posix() for path in inside))

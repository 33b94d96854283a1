"""Make the functions for files follow a job's `View`. This must run without lakeshore."""

from __future__ import annotations

import contextlib
import errno
import functools
import importlib.util
import io
import json
import os
import shutil
import stat
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from importlib.machinery import SourceFileLoader
from types import MethodType
from typing import Any

from . import programs
from .view import MOST_SEEN, SUFFIXES, Job, UnclearVersion, View, is_same, status_of

_WRITING = os.O_WRONLY | os.O_RDWR
_MODES = {"w": os.O_TRUNC, "a": os.O_APPEND, "x": os.O_EXCL}


class _Thread(threading.local):
    is_busy = False
    """Whether the view itself is using files."""
    opening: object = None
    """The path that a patched function has passed to the original."""


class _State:
    view: View | None = None
    quiet: Callable[[], Any] = contextlib.nullcontext
    """Returns a context that hides the view's own use of files from other observers."""
    is_quiet: Callable[[], bool] = bool
    """Returns whether the thread is in such a context, in which lakeshore also makes its backups."""
    lock = threading.RLock()
    has_hook = False


_thread = _Thread()


@contextlib.contextmanager
def real_files() -> Iterator[None]:
    """Let this thread use the project's files as they are."""
    was_busy = _thread.is_busy
    try:
        _thread.is_busy = True
        yield
    finally:
        _thread.is_busy = was_busy


def ask(question: Callable[..., Any], *args: Any, **keywords: Any) -> Any:
    """Call a method of the view, or another function that needs the real files."""
    with _State.lock, _State.quiet(), real_files():
        return question(*args, **keywords)


def is_recorded(file: str) -> bool:
    """Return whether the running job reads a file as it was submitted."""
    view = _State.view
    return view is not None and bool(ask(lambda: os.path.realpath(file) in view.recorded))


def in_project(file: str) -> str:
    """Return the project's path of a file that a library was given, which may be the job's version."""
    return file if _State.view is None else file.removeprefix(_State.view.own(""))


def will_replace(file: str) -> bool:
    """Return whether the running job's view gives a file a new inode when the job truncates it."""
    view = _State.view
    path = view and _key(view, file)
    return bool(view and path and not ask(view.is_for_all, path))


def n_other_names(file: str) -> int:
    """Return how many further hard links a file has, without the one that keeps the job's version."""
    view, status = _State.view, os.lstat(file)
    is_linked = view and ask(lambda: is_same(status_of(file), status_of(view.own(file))))
    return status.st_nlink - 1 - bool(is_linked)


def environment_for(given: Mapping[bytes, Any]) -> dict[bytes, bytes]:
    """Return the variables that a program needs for the running job's view, besides the `given` ones."""
    path = os.fsdecode(given.get(b"PYTHONPATH", ""))
    variables = {} if _State.view is None else programs.variables_of(_State.view, path)
    return {os.fsencode(name): os.fsencode(value) for name, value in variables.items()}


def _quietly(function: Callable[..., Any], *args: Any) -> Any:
    with _State.quiet():
        return function(*args)


def _aloud(event: str, *args: Any) -> None:
    """Tell the other observers of a change that the view is about to make quietly."""
    with real_files():
        sys.audit(event, *args)


def _key(view: View, given: Any, *, if_known: bool = False) -> str | None:
    if type(given) is str and "site-packages" in given:  # an import looks at thousands
        return None
    try:
        _thread.is_busy = True
        path = view.key(given)
        return None if if_known and path and view.is_untouched(path) else path
    except (TypeError, ValueError, OSError):  # the original function reports a bad path
        return None
    finally:
        _thread.is_busy = False


def _is_relative(keywords: dict[str, Any]) -> bool:
    return any(name.endswith("dir_fd") and value is not None for name, value in keywords.items())


class _Patched:
    """Stands in for a function. A module may keep it, so outside of a job it only calls the original."""

    def __init__(self, original: Any, rule: Callable[..., Any], name: str) -> None:
        functools.update_wrapper(self, original, updated=())
        self._original, self._rule, self._name = original, rule, name

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        view = _State.view
        if view is None or _thread.is_busy or (keywords and _is_relative(keywords)):
            return self._original(*args, **keywords)
        __tracebackhide__ = True
        try:
            return self._rule(view, self._original, *args, **keywords)
        except OSError as error:  # as without a view, the traceback ends in the caller
            raise error.with_traceback(None) if self._name.startswith(("os:", "builtins:", "io:")) else error  # noqa: B904

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        return (
            MethodType(self, instance) if instance is not None and "." in self._name.split(":")[1] else self
        )

    def __hash__(self) -> int:
        return hash(self._original)

    def __eq__(self, other: object) -> bool:  # as in ``os.stat in os.supports_dir_fd``
        return other is self or other == self._original

    def __reduce__(self) -> Any:
        import pkgutil

        return pkgutil.resolve_name, (self._name,)


def _flags_of(mode: str) -> int:
    for letter, flag in _MODES.items():
        if letter in mode:
            return os.O_WRONLY | os.O_CREAT | flag
    return os.O_RDWR if "+" in mode else os.O_RDONLY


def _target(view: View, path: str, flags: int, given: Any) -> Any:
    """Return the file to open for a path, which is `given` if that is the project's."""
    try:
        if flags & _WRITING:
            target = ask(view.to_write, path, flags)
        else:
            target = ask(view.to_read, path, is_by_job=not _State.is_quiet())
    except FileNotFoundError:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(given)) from None
    return given if target == path else target


def _open(view: View, original: Any, file: Any, mode: str = "r", *args: Any, **keywords: Any) -> Any:
    is_of_data_set = mode in ("r", "rb") and len(view.seen) >= MOST_SEEN
    path = None if keywords.get("opener") or len(args) > 5 else _key(view, file, if_known=is_of_data_set)
    if path is None and not is_of_data_set:
        return original(file, mode, *args, **keywords)

    def opener(name: Any, flags: int) -> int:
        """The file keeps its name, and its audit event comes before any change."""
        assert path is not None
        if flags & os.O_EXCL and ask(view.place_of, path):  # the event lets a resumed job remove a leftover
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), os.fspath(file))
        target = _target(view, path, flags, name)
        if target is name:
            return _open_real(name, flags)
        return int(
            ask(_open_version, target, path, flags & ~os.O_EXCL if target == view.own(path) else flags)
        )

    outer, _thread.opening = _thread.opening, file if path is None else os.fspath(file)
    try:
        return original(file, mode, *args, **({**keywords, "opener": opener} if path else keywords))
    finally:
        _thread.opening = outer


def _open_version(version: str, path: str, flags: int) -> int:
    """Open a kept file, if possible by its link in the project. Snapshots ask a descriptor for its path."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, flags & ~(os.O_CREAT | os.O_TRUNC))
        if is_same(os.fstat(descriptor), status_of(version)):
            if flags & os.O_TRUNC:
                os.ftruncate(descriptor, 0)
            return descriptor
        os.close(descriptor)
    return os.open(version, flags, 0o666)


def _open_descriptor(view: View, original: Any, path: Any, flags: int, *args: Any, **keywords: Any) -> Any:
    key = _key(view, path)
    if key is None or flags & os.O_EXCL or ask(os.path.isdir, key):
        return original(path, flags, *args, **keywords)
    # This is how locks are made, so the file keeps its inode.
    is_new = flags & os.O_CREAT and not ask(lambda: os.path.lexists(key) or view.place_of(key))
    target = path if is_new else _target(view, key, flags & ~os.O_TRUNC, path)
    outer, _thread.opening = _thread.opening, os.fspath(path)
    try:
        descriptor = original(target, flags, *args, **keywords)
    finally:
        _thread.opening = outer
    if is_new:  # only afterwards, so that the call itself creates the file, with its mode
        ask(view.note_found, key, is_new=True)
    return descriptor


def _open_real(name: Any, flags: int) -> int:
    with _State.quiet():  # without the lock, since a pipe waits for its other end
        return int(getattr(os.open, "__wrapped__", os.open)(name, flags, 0o666))


def _open_code(view: View, original: Any, path: Any) -> Any:
    return _open(view, io.open, path, "rb") if _key(view, path) else original(path)


def _get_code(view: View, original: Any, loader: Any, name: str) -> Any:
    path = _key(view, loader.path)
    if path is not None and ask(view.source, path) != path:  # the cached bytecode is that of another version
        return loader.source_to_code(loader.get_data(loader.path), loader.path)
    return original(loader, name)


def _get_data(view: View, original: Any, loader: Any, path: Any) -> Any:
    if _key(view, path) is None:
        return original(loader, path)
    with open(path, "rb") as file:
        return file.read()


def _native(
    position: int, keyword: str, mode: str, view: View, original: Any, *args: Any, **named: Any
) -> Any:
    """Give compiled code the path of the job's version. An empty `mode` is the next argument."""
    given: Any = args[position] if len(args) > position else named.get(keyword)
    path = _key(view, given)
    is_one_file = not any(named[name] for name in named if name.startswith(("partition", "filesystem")))
    if path is None or not is_one_file:
        return original(*args, **named)
    keeps_name = not mode  # an open file tells its name to the job, and to a snapshot
    mode = mode or (args[position + 1] if len(args) > position + 1 else named.get("mode", "r"))
    flags = _flags_of("x" if mode == "w-" else mode)
    flags &= ~(os.O_APPEND | os.O_CREAT) if flags & os.O_APPEND else -1  # HDF5 cannot open an empty file
    if sys._getframe(2).f_globals.get("__name__") != "lakeshore.tracking.native":  # which has reported it
        _aloud("open", os.fspath(given), None, flags)
    target = _target(view, path, flags, given)
    if keeps_name and ask(lambda: is_same(status_of(target), status_of(path))):
        target = given
    target = os.fsencode(target) if type(given) is bytes else target
    outer, _thread.opening = _thread.opening, os.fspath(given)
    try:
        if len(args) > position:
            result = original(*args[:position], target, *args[position + 1 :], **named)
        else:
            result = original(*args, **{**named, keyword: target})
    finally:
        _thread.opening = outer
    if flags & os.O_TRUNC and target is not given:
        ask(_place_again, view, path)
    return result


def _place_again(view: View, path: str) -> None:
    """Follow a writer that has renamed a new file to the job's version."""
    with view.journal.locked():
        last = view.journal.of_path[path][-1]
        is_lacking = not is_same(status_of(path), status_of(view.own(path)))
        if last.job == view.job.id and last.is_placed and is_lacking:
            view.put(view.own(path), path)


def _look(view: View, original: Any, path: Any, *args: Any, **keywords: Any) -> Any:
    key = _key(view, path, if_known=True)
    place = key and ask(view.place_of, key)
    if place is None and key is not None and view.job.is_alone and ask(os.path.lexists, key):
        if original.__name__ == "access":
            return False
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
    return original(path if place in (None, key) else place, *args, **keywords)


def _adjust(view: View, original: Any, path: Any, *args: Any, **keywords: Any) -> Any:
    key = _key(view, path)
    is_apart = key and ask(lambda: view.place_of(key) == view.own(key) and not _is_placed(view, key))
    return original(view.own(key) if key and is_apart else path, *args, **keywords)


def _is_placed(view: View, path: str) -> bool:
    place = view.place_of(path)
    return place in (None, path) or is_same(status_of(path), status_of(place)) or os.path.isdir(path)


def _list(view: View, original: Any, path: Any = ".") -> Any:
    key = None if isinstance(path, bytes) else _key(view, path or ".")
    if key is None:
        return original(path)
    key = ask(view.real_folder, key)
    names = ask(lambda: os.listdir(key) if os.path.isdir(key) else [])
    added, hidden = ask(view.differences, key, names)
    if (
        not added
        and not hidden
        and (names or ask(lambda: os.path.isdir(key) or not os.path.isdir(view.place_of(key) or "")))
    ):
        return original(path)
    present = list(original(path)) if names else []
    if original.__name__ == "listdir":
        return [name for name in present if name not in hidden] + added
    entries = [entry for entry in present if entry.name not in hidden]
    return _Listing(entries + [_Entry(os.path.join(path or ".", name)) for name in added])


class _Listing(contextlib.AbstractContextManager):  # type: ignore[type-arg]
    """Acts like the result of `os.scandir`."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def close(self, *error: object) -> None:
        """Do nothing, since no directory is open."""

    __exit__ = close


class _Entry:
    """Acts like an `os.DirEntry`."""

    def __init__(self, path: str) -> None:
        self.path, self.name = path, os.path.basename(path)
        self.stat = functools.partial(os.stat, path)
        self.is_dir = lambda **_: os.path.isdir(path)
        self.is_file = lambda **_: os.path.isfile(path)
        self.is_symlink = self.is_junction = lambda: False

    def __fspath__(self) -> str:
        return self.path


def _mkdir(view: View, original: Any, path: Any, *args: Any, **keywords: Any) -> None:
    key = _key(view, path)
    is_hidden = key and ask(lambda: view.place_of(key) is None and os.path.isdir(key))
    if key is not None and view.job.is_alone and not ask(view.place_of, os.path.dirname(key)):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
    if not is_hidden:
        original(path, *args, **keywords)
    if key is not None:
        ask(view.note_folder, key)


def _remove(view: View, original: Any, path: Any, **keywords: Any) -> None:
    key = _key(view, path)
    if key is None or (ask(view.place_of, key) is None and not view.job.is_alone):
        original(path, **keywords)
        return
    is_folder = original.__name__ == "rmdir"
    has_only_others = (
        is_folder
        and not _quietly(os.listdir, path)
        and ask(lambda: os.listdir(key) if os.path.isdir(key) else True)
    )
    _aloud("os.rmdir" if is_folder else "os.remove", os.fspath(path), -1)

    def remove() -> None:
        with view.removing(key) as is_placed:
            if (is_placed or is_folder) and not has_only_others:
                original(path)

    ask(remove)


def _rename(view: View, original: Any, src: Any, dst: Any, **keywords: Any) -> None:
    old, new = _key(view, src), _key(view, dst)
    if old == new or not os.path.lexists(src) or not os.path.lexists(os.path.dirname(os.path.abspath(dst))):
        original(src, dst, **keywords)
        return
    is_folder = stat.S_ISDIR(os.lstat(src).st_mode)
    if os.path.lexists(dst) and is_folder != stat.S_ISDIR(os.lstat(dst).st_mode):
        original(src, dst, **keywords)  # it fails
        return
    _aloud("os.rename", os.fspath(src), os.fspath(dst), -1, -1)
    if not is_folder:
        ask(_move_file, view, old, new, os.fsdecode(src), dst, original)
        return
    names = [
        os.path.relpath(os.path.join(at, name), src)
        for at, _, files in _quietly(list, os.walk(src))
        for name in files
    ]
    ask(view.journal.refresh)
    is_plain = ask(lambda: all(_is_placed(view, os.path.join(old, name)) for name in names if old))
    is_of_others = any(each.job != view.job.id for each in view.journal.of_path.get(new or "", ()))
    if is_plain and not (is_of_others and ask(os.path.isdir, new)):
        ask(_move_folder, view, old, new, names, functools.partial(original, src, dst))
        return
    with _State.quiet():  # other jobs use these directories too
        for name in names:
            os.makedirs(os.path.dirname(os.path.join(dst, name)), exist_ok=True)
            os.replace(os.path.join(src, name), os.path.join(dst, name))
        shutil.rmtree(src)


def _move_file(view: View, old: str | None, new: str | None, src: str, dst: Any, original: Any) -> None:
    with (
        view.journal.locked(),
        contextlib.nullcontext(True) if old is None else view.removing(old) as is_real,
    ):
        source = src if is_real or old is None else view.to_read(old)
        rename = functools.partial(original, src, dst) if is_real else None
        if new is not None:
            view.move(source, new, rename)
        elif rename is None:
            shutil.copy2(source, dst)
        else:
            rename()


def _move_folder(view: View, old: str | None, new: str | None, names: list[str], rename: Any) -> None:
    with view.journal.locked():
        rename()
        view.plain_folders.clear()
        if new is not None:
            view.note_folder(new)
        for name in [*names, ""]:
            was = old and os.path.normpath(os.path.join(old, name))
            is_known = was in view.journal.of_path or name.endswith(SUFFIXES)
            if was and is_known:
                view.add("remove", was)
                with contextlib.suppress(OSError):
                    os.unlink(view.own(was))
            if name and new and (is_known or not old):
                view.note_found(os.path.join(new, name), is_new=True)


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    """Catch the calls that have passed the patches, as those of a function that a library has kept."""
    if event not in _EVENTS or _State.view is None or _thread.is_busy:
        return
    view = _State.view
    if event == "cpython.run_file":
        _run_script(view, args[0])
    elif event in ("os.posix_spawn", "os.exec", "os.spawn"):
        ask(programs.start_unwatched, view, args[-2])
    elif event != "open":
        for key in filter(None, (_key(view, each) for each in args[:2] if args[-1] in (-1, None))):
            if key.endswith(SUFFIXES):
                ask(view.add, "change", key, continues=True)
    elif args[0] != _thread.opening and (path := _key(view, args[0])):
        caller = getattr(sys._getframe().f_back, "f_globals", {})
        # `runpy` tries a script as an archive.
        if not str(caller.get("__name__")).startswith(
            ("zipimport", "lakeshore.base.", "lakeshore.tracking.")
        ):
            _check_open(view, path, args[2])


_EVENTS = frozenset(
    {"open", "os.rename", "os.remove", "cpython.run_file", "os.posix_spawn", "os.exec", "os.spawn"}
)


def _check_open(view: View, path: str, flags: int) -> None:
    if flags & os.O_EXCL:
        if not ask(os.path.lexists, path):  # otherwise the call fails
            ask(view.note_change, path, "change", may_create=False)
        return
    if flags & _WRITING:
        ask(view.to_write, path, flags)
    if not ask(programs.has_placed, view, path):
        raise UnclearVersion(
            f"{path} has changed since this job was submitted, and the job opens it in a way that cannot "
            "give the submitted version. Use open(), or submit the job again"
        )


def _run_script(view: View, file: str) -> None:
    """Run the job's version of the script that the interpreter is about to open itself."""
    path = _key(view, file)
    if path is not None and ask(view.to_read, path) != path:
        with open(file, "rb") as script:
            code = compile(script.read(), file, "exec", dont_inherit=True)
        main = vars(sys.modules["__main__"])
        main.update(__file__=file, __cached__=None, __loader__=SourceFileLoader("__main__", file))
        exec(code, main)  # noqa: S102 - the user's script
        raise SystemExit


_RULES: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(("builtins:open", "io:open", "tokenize:_builtin_open"), _open),
    **dict.fromkeys(("bz2:_builtin_open", "tarfile:bltn_open"), _open),
    "IPython.core.interactiveshell:io_open": _open,
    "os:open": _open_descriptor,
    "io:open_code": _open_code,
    "importlib.machinery:SourceFileLoader.get_code": _get_code,
    "importlib.machinery:SourceFileLoader.get_data": _get_data,
    **dict.fromkeys(("os:stat", "os:lstat", "os:access", "os:listxattr", "os:getxattr"), _look),
    **dict.fromkeys(("os:chmod", "os:utime", "os:truncate"), _adjust),
    **dict.fromkeys(("os:listdir", "os:scandir"), _list),
    # A notebook's ``from os import replace`` arrives as a function of `posix`.
    **{f"{at}:{name}": _remove for at in ("os", "posix") for name in ("remove", "unlink", "rmdir")},
    **{f"{at}:{name}": _rename for at in ("os", "posix") for name in ("rename", "replace")},
    **dict.fromkeys(("os:mkdir", "posix:mkdir"), _mkdir),
    "os:system": functools.partial(programs.system, ask),
    "IPython.core.interactiveshell:system": functools.partial(programs.system, ask),
    "subprocess:Popen._execute_child": functools.partial(programs.execute, ask),
    "subprocess:Popen._handle_exitstatus": functools.partial(programs.ended, ask),
}


class _Installer:
    """Patches the modules that are loaded, and as a finder those that are imported later."""

    def __init__(self, job: Job, undo: contextlib.ExitStack) -> None:
        self._undo = undo
        self._rules: dict[str, dict[str, Any]] = {}
        self._native = {target: functools.partial(_native, *how) for target, *how in job.openers}
        for target, rule in {**_RULES, **self._native}.items():
            self._rules.setdefault(target.partition(":")[0], {})[target] = rule
        for name in self._rules.keys() & sys.modules.keys():
            self._patch(name)

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Replace an attribute until the job ends."""
        if hasattr(owner, name):
            self._undo.callback(_restore, owner, name, getattr(owner, name), value)
            setattr(owner, name, value)

    def _patch(self, module: str) -> None:
        for target, rule in self._rules.pop(module, {}).items():
            *owners, name = target.partition(":")[2].split(".")
            found = sys.modules[module]
            names = vars(found) if type(found) is type(sys) else {}  # a lazy module or a stub may raise
            owner = names.get(owners[0]) if owners else found
            original = getattr(owner, name, None) if owners else names.get(name)
            if original is None or isinstance(original, _Patched):
                continue
            patched = _Patched(original, rule, target)
            for other in list(sys.modules.values()) if target in self._native else ():  # by ``from … import``
                if type(other) is type(sys) and vars(other).get(name) is original and other is not owner:
                    self.set(other, name, patched)
            self.set(owner, name, patched)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        """Let the other finders find a module, and patch it once it has run."""
        if name not in self._rules or self not in sys.meta_path:
            return None
        finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec: Any = next(filter(None, (each.find_spec(name, path, target) for each in finders)), None)
        if spec is not None and hasattr(spec.loader, "__dict__") and not isinstance(spec.loader, type):
            run = spec.loader.exec_module

            def exec_module(module: Any) -> None:
                vars(spec.loader).pop("exec_module", None)
                run(module)
                self._patch(name)

            spec.loader.exec_module = exec_module
        return spec


class _RemovedModules:
    """Finds the modules that only the job still has. Python's own finder lists the real directories."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        """Return how to import such a module, or None."""
        for folder in (each for each in path or sys.path if type(each) is str):
            stem = os.path.join(folder, name.rpartition(".")[2])
            for file in (os.path.join(stem, "__init__.py"), stem + ".py"):
                if _State.view and _key(_State.view, file) and os.path.isfile(file):
                    return importlib.util.spec_from_file_location(name, file)
        return None


def _remove_finder(finder: Any) -> None:
    sys.meta_path[:] = [each for each in sys.meta_path if each is not finder]


def _restore(owner: Any, name: str, original: Any, replacement: Any) -> None:
    if vars(owner).get(name) is replacement:  # otherwise it stays inside another patch
        setattr(owner, name, original)


def install(
    view: View,
    undo: contextlib.ExitStack,
    quiet: Callable[[], Any] = contextlib.nullcontext,
    is_quiet: Callable[[], bool] = bool,
) -> None:
    """Apply a view to this process and to its programs, until `undo` is closed."""
    if not _State.has_hook:
        _State.has_hook = True
        sys.addaudithook(_on_event)
        if hasattr(os, "register_at_fork"):  # no other thread may be holding the journal's lock
            os.register_at_fork(
                before=_State.lock.acquire,
                after_in_parent=_State.lock.release,
                after_in_child=_State.lock.release,
            )
    installer = _Installer(view.job, undo)
    # Otherwise `rmtree` names its files relative to descriptors.
    installer.set(shutil, "_use_fd_functions", False)
    installer.set(shutil, "_rmtree_impl", getattr(shutil, "_rmtree_unsafe", None))
    for place, finder in ((len(sys.meta_path), _RemovedModules()), (0, installer)):
        sys.meta_path.insert(place, finder)
        undo.callback(_remove_finder, finder)
    programs.pass_on(view, undo)
    undo.callback(setattr, _State, "view", None)
    _State.view, _State.quiet, _State.is_quiet = view, quiet, is_quiet


class _OfProgram(View):
    def key(self, given: Any) -> str | None:
        """Return None for every path once the job has ended, since a server may outlive it."""
        path = super().key(given)
        return path if path and os.path.exists(programs.description_of(self)) else None


def start() -> None:
    """Apply the view of the job that has started this program, unless that job has ended."""
    with contextlib.suppress(OSError), open(os.environ[programs.VARIABLE], "rb") as file:
        install(_OfProgram(Job(**json.load(file))), _for_good)


_for_good = contextlib.ExitStack()

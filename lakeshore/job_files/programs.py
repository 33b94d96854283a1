"""Give a job's view to its Python programs, and watch the other ones. This must run without lakeshore."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from typing import Any

from .journal import file_time
from .view import SUFFIXES, UnclearVersion, View, is_same, status_of, version_of

VARIABLE = "LAKESHORE_JOB_FILES"
"""The environment variable with the file that describes the job. That exists only while the job runs."""
startup = os.path.join(os.path.dirname(os.path.dirname(__file__)), "tracking", "startup")
_WORD = re.compile(r"""[^\s"'`;|&<>()=,]+""")
_REDIRECTED = re.compile(r"""(?:>|\btee\s(?:-a\s)?|\s-[oO]\s)\s*["']?([^\s"';|&<>()]+)""")
_PYTHON = re.compile(r"python[\d.]*(\.exe)?")
_WITHOUT_STARTUP = re.compile(r"PYTHONPATH=(?!\S*\$\{?PYTHONPATH)|python\S*\s+(-\w+\s+)*-[a-zA-Z]*[IES]\b")
_SHELLS = ("sh", "bash", "zsh", "dash", "source", ".")
_HARMLESS = (
    "cd", "set", "export", "echo", "printf", "sleep", "true", "test", "[", "[[", "for", "done", "fi", "exit",
    "wait", "mkdir", "ls", "pwd", "date", "hostname", "which", "ulimit", "module", "nvidia-smi",
)  # fmt: skip
"""The commands that neither read nor write the content of a project's files."""
_PREFIXES = ("if", "while", "do", "then", "else", "exec", "time", "env", "nohup", "nice", "uv", "run")
_BRIEF_SECONDS = 1.0


def description_of(view: View) -> str:
    """Return the file from which the job's programs get its `Job`."""
    return os.path.join(view.job.folder, "running", f"{view.job.started_at!r}")


def variables_of(view: View, path: str) -> dict[str, str]:
    """Return the environment variables for a program whose ``PYTHONPATH`` would be `path`."""
    entries = dict.fromkeys(filter(None, [startup, *path.split(os.pathsep)]))
    return {"PYTHONPATH": os.pathsep.join(entries), VARIABLE: description_of(view)}


def _export(view: View) -> None:
    """Set the variables for new processes. The job does not see this in `os.environ`, and may undo it."""
    for name, value in variables_of(view, os.environ.get("PYTHONPATH", "")).items():
        os.putenv(name, value)


def pass_on(view: View, undo: contextlib.ExitStack) -> None:
    """Make the processes that this one starts follow the view."""
    _export(view)
    undo.callback(_restore_variables)


def _restore_variables() -> None:
    for name in ("PYTHONPATH", VARIABLE):
        if name in os.environ:
            os.putenv(name, os.environ[name])
        else:
            os.unsetenv(name)


def _is_followed(words: list[str]) -> bool:
    """Return whether a simple command writes only through Python, or is a part of a library."""
    words = [word for word in words if word not in _PREFIXES and not re.match(r"\w+=", word)]
    name = os.path.basename(words[0]) if words else "true"
    if name in _HARMLESS or _PYTHON.fullmatch(name):
        return True
    with contextlib.suppress(OSError), open(shutil.which(words[0]) or "", "rb") as program:
        return "site-packages" in program.name or bool(re.match(rb"#!.*python", program.read(256)))
    return False


def _unfollowed(command: Any, view: View, folder: str, depth: int = 0) -> list[str]:
    """Return the parts of a command, and of its scripts, that use files without the view."""
    if isinstance(command, (str, bytes, os.PathLike)):
        lines = re.split(r"[;&|\n`]|\$\(", os.fsdecode(command).replace("\\\n", " ").replace(">&", ">"))
        commands = [line.replace('"', "").replace("'", "").split() for line in lines]
    else:
        commands = [list(map(os.fsdecode, command))]
    found = []
    for words in commands:
        if not words or words[0].startswith("#"):
            continue
        text = " ".join(words)
        is_shell = os.path.basename(words[0]) in _SHELLS
        if is_shell and "-c" in words[:-1]:
            found += _unfollowed(" ".join(words[words.index("-c") + 1 :]), view, folder, depth)
        elif is_shell or words[0].endswith(".sh"):
            script = next((word for word in words[is_shell:] if not word.startswith("-")), "")
            found.append(f"<{script}")
            try:
                with open(os.path.join(folder, script), errors="replace") as file:
                    found += _unfollowed(file.read(65536), view, folder, depth + 1) if depth < 3 else [text]
            except OSError:
                found.append(text)
        elif not _is_followed(words) or _WITHOUT_STARTUP.search(text):
            found.append(text)
        elif not isinstance(command, (list, tuple)):
            found += re.findall(r"[<>]+ ?[^\s<>\d]\S*", text)
    return found


def has_placed(view: View, path: str) -> bool:
    """Return whether a reader of the project's file gets the job's version. Its own one is put back."""
    with view.journal.locked():
        source = view.source(path)
        if source in (None, path) or is_same(status_of(path), status_of(source)) or os.path.isdir(path):
            return True
        if source != view.own(path) or not view.journal.of_path[path][-1].is_placed:
            return False
        view.journal.add(
            view.journal.of_path[path][-1]._replace(
                job=view.job.id, order=view.job.order, kind="write", continues=False
            )
        )
        os.makedirs(os.path.dirname(path), exist_ok=True)
        view.put(source, path)
        return True


class _Program:
    """One that uses files without the view.

    Raises
    ------
    UnclearVersion
        If it would read a version that the job must not see.
    """

    def __init__(self, view: View, parts: list[str], folder: str) -> None:
        def paths(words: list[str]) -> set[str]:
            return set(filter(None, (view.key(os.path.join(folder, w)) for w in words if "\0" not in w)))

        self._view = view
        text = " ".join(parts)
        self._outputs = paths(_REDIRECTED.findall(text))
        self._named = {path: status_of(path) for path in paths(_WORD.findall(text)[:1000])}
        for path in sorted(self._named.keys() - self._outputs):
            if not has_placed(view, path):
                raise UnclearVersion(
                    f"{path} has changed since this job was submitted, and only Python can read the "
                    "submitted version. Submit the job again, and leave the file as it is until it has run"
                )
        appended = paths(re.findall(r">> ?([^\s>]+)", text))
        for path in self._outputs:
            if path in appended:
                self._named.pop(path, None)
                view.note_change(path, "append", may_create=False)
            elif os.path.isfile(path) and (view.job.is_alone or os.stat(path).st_nlink > 1):
                view.detach(path)
                self._named[path] = status_of(path)
        if any(part[0] not in "<>" for part in parts):
            view.programs[self] = file_time()

    def end(self) -> None:
        """Record what the program has evidently written, and when it may have written more."""
        view = self._view
        view.plain_folders.clear()
        started_at = view.programs.pop(self, None)
        is_brief = started_at is not None and time.time() - started_at < _BRIEF_SECONDS
        with view.journal.locked():
            for path, before in self._named.items():
                has_changed = version_of(status_of(path)) != version_of(before)
                if has_changed and (is_brief or path in self._outputs or not path.endswith(SUFFIXES)):
                    view.note_found(path, is_new=before is None)
            if started_at is not None:
                view.add("unseen", "", before=str(started_at))


def _begin(view: View, command: Any, folder: Any = None) -> _Program | None:
    _export(view)
    folder = os.path.abspath(os.fsdecode(folder or "."))
    parts = _unfollowed(command, view, folder)
    return _Program(view, parts, folder) if parts else None


def start_unwatched(view: View, command: Any) -> None:
    """Note a program whose end is not reported, so that it counts as running until the job ends."""
    if not _starting:
        _begin(view, command)


_starting: list[object] = []
"""The calls of `system` and `execute` that are under way. The functions that they call add no program."""


def system(ask: Any, view: View, original: Any, command: Any) -> Any:
    """Stand in for `os.system`."""
    program = ask(_begin, view, command)
    _starting.append(command)
    try:
        return original(command)
    finally:
        _starting.remove(command)
        if program is not None:
            ask(program.end)


def execute(ask: Any, view: View, original: Any, process: Any, *args: Any) -> Any:
    """Stand in for the method of `subprocess.Popen` that starts the program."""
    command, folder, env = args[0], args[5], args[6]
    is_line = isinstance(command, (str, bytes, os.PathLike))
    program = (
        None if command in _starting else ask(_begin, view, command if is_line else list(command), folder)
    )
    if env is not None:
        env = {os.fsdecode(name): value for name, value in env.items()}
        env.update(variables_of(view, os.fsdecode(env.get("PYTHONPATH", ""))))
    _starting.append(process)
    try:
        process._lakeshore_program = program
        return original(process, *args[:6], env, *args[7:])
    except OSError:
        view.programs.pop(program, None)
        raise
    finally:
        _starting.remove(process)


def ended(ask: Any, view: View, original: Any, process: Any, *args: Any, **keywords: Any) -> Any:
    """Stand in for the method of `subprocess.Popen` that gets the exit status."""
    program = vars(process).pop("_lakeshore_program", None)
    if program is not None:
        ask(program.end)
    return original(process, *args, **keywords)

"""Recognize the passwords and tokens that a kernel has seen, so that its saves can leave them out."""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, TypedDict

from lakeshore.base.credentials import SHORTEST_SECRET, secrets_among
from lakeshore.cells.clients import credentials, search
from lakeshore.cells.pickling import passes
from lakeshore.cells.settings import environment
from lakeshore.kernel.options import NAMED_VARIABLES
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.tracking import accesses

_WINDOW_BYTES: Final = 4 << 20
_MOST_BYTES: Final = 32 * 1024
_MOST_FILES: Final = 100
"""How many files of each cell are examined, since a data set may have millions."""
_MOST_KEYS: Final = 40
"""The limit for one file, since each digest is slow."""
_SETTING: Final = re.compile(r"""(?<![\w-])([\w-]++)["']? *[=:] *["']?(?!=)([^\s"',]+)""")
_OPAQUE: Final = re.compile(r"(?<![\w+/-])(?=[\w+/-]*\d)[\w+/-]*[A-Za-z0-9]{16}[\w+/-]*")


class Secrets:
    """The replies to ``getpass``, and the credentials that have been seen in the environment or in files.

    Attributes
    ----------
    origins : dict
        The origin of each credential that `recoverable` has found in a file.
    """

    def __init__(self) -> None:
        self._inherited = dict(os.environ)
        self._texts: set[str] = set()
        self._sent = os.environ.get(NAMED_VARIABLES, "").split(",")
        self.files = KeyFiles()
        self.origins: dict[str, Origin] = {}

    @property
    def has_any(self) -> bool:
        """Whether there is a secret that `are_in` could find."""
        return bool(self._texts)

    def recording(self, getpass: Callable[..., str]) -> Callable[..., str]:
        """Return a replacement for the kernel's ``getpass``."""
        return functools.update_wrapper(functools.partial(self._ask, getpass), getpass)

    def _ask(self, getpass: Callable[..., str], /, *args: Any, **kwargs: Any) -> str:
        reply = getpass(*args, **kwargs)
        self._texts.update(filter(None, [reply.strip()]))
        return reply

    def read_environment(self) -> None:
        """Add the credentials."""
        self._texts |= self.files.certain
        self._texts |= secrets_among(environment.changes({}, ()), self._inherited, self._sent)

    def recoverable(self, clients: list[Any], probes: Mapping[str, Any]) -> dict[str, str | None]:
        """Return the credentials that the next process finds, each with its variable or None for a file."""
        inherited = {text: name for name, text in self._inherited.items() if self.is_inherited(name)}
        of_clients = [
            text for text, label in search.credentials_in(clients).items() if label != search.COOKIE
        ]
        texts = self._texts.union(self.files.likely, self.origins, of_clients, search.keys_in(probes))
        origins = {text: self.files.origin_of(text) for text in texts - inherited.keys()}
        self.origins = {text: origin for text, origin in origins.items() if origin is not None}
        return {text: inherited.get(text) for text in (*self.origins, *self._texts.intersection(inherited))}

    def recover(self, origin: Origin) -> str | None:
        """Read a credential again, so that the values which refer to it can be loaded, and return it."""
        text = credentials.memory.texts.get(origin["digest"]) or self.files.read_again(origin)
        if text is not None:
            credentials.memory.texts[origin["digest"]] = text
        return text

    def is_inherited(self, name: str | None) -> bool:
        """Return whether an environment variable still has the value that the next process gets too."""
        return name is not None and name in self._inherited and self._inherited[name] == os.environ.get(name)

    def redacted(self, text: str) -> str:
        """Return a text without the secrets."""
        for secret in self._texts:
            if len(secret) >= SHORTEST_SECRET or text == secret:
                text = text.replace(secret, "***")
        return text

    def are_in(self, parts: Iterable[memoryview]) -> bool:
        """Return whether the parts of a pickle contain a secret. Large arrays are not searched."""
        patterns = list(map(_pattern_of, self._texts))
        overlap = max(map(len, patterns), default=0)
        for part in parts if patterns else ():
            if part.nbytes > _WINDOW_BYTES and not isinstance(part.obj, (bytes, bytearray)):
                continue
            for start in range(0, part.nbytes, _WINDOW_BYTES):
                passes.step()
                window = bytes(part[start : start + _WINDOW_BYTES + overlap])
                if any(pattern in window for pattern in patterns):
                    return True
        return False


def _pattern_of(secret: str) -> bytes:
    data = secret.encode(errors="surrogatepass")
    if len(secret) >= SHORTEST_SECRET:
        return data
    return pickle.SHORT_BINUNICODE + bytes([len(data)]) + data + pickle.MEMOIZE


class Origin(TypedDict):
    """Where a file had a credential, and the `credentials.digest_of` that."""

    path: str
    start: int
    length: int
    digest: str


class KeyFiles:
    """The small text files that cells have read.

    Attributes
    ----------
    certain : set of str
        The credentials in the files that are named like ``.env`` or ``key.txt``.
    likely : set of str
        Their other opaque words. These may be data, so no variable is left out because of them.
    """

    def __init__(self) -> None:
        self.certain: set[str] = set()
        self.likely: set[str] = set()
        self._contents: dict[str, str] = {}
        self._n_files = 0
        self._watch = contextlib.ExitStack()

    def begin_cell(self) -> None:
        """Examine the next files that are opened."""
        self._n_files = 0
        self._watch.close()
        self._watch.enter_context(accesses.watching_events(self._on_event))

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or isinstance(arguments[0], int) or accesses.is_in_background():
            return
        path = os.fsdecode(arguments[0])
        if accesses.is_in_packages(path) or path.endswith((".py", ".pyc")):
            return
        self._n_files += 1
        if self._n_files > _MOST_FILES:
            self._watch.close()
        elif "read" in accesses.accesses_of(arguments[2]):
            self._examine(Path(path).absolute())

    def _examine(self, path: Path) -> str:
        """Note the keys in a file, and return its text."""
        content = self._contents[str(path)] = _read(path)
        if may_be_credential(path.name) or path.name.startswith(".env"):
            settings = _SETTING.findall(content) or [("password", content.strip())]
            self.certain.update([text for name, text in settings if search.is_key(name, text)][:_MOST_KEYS])
            self.likely.update(_OPAQUE.findall(content.replace("\\n", "\n"))[:_MOST_KEYS])
        return content

    def origin_of(self, text: str) -> Origin | None:
        """Return where a file that was read still has a text, or None."""
        for path, content in self._contents.copy().items():
            if text in content and (start := _read(Path(path)).find(text)) >= 0:
                return Origin(path=path, start=start, length=len(text), digest=credentials.digest_of(text))
        return None

    def read_again(self, origin: Origin) -> str | None:
        """Return a credential, or None if its file no longer has it. Other lines may have been edited."""
        content = self._examine(Path(origin["path"]))
        words = re.finditer(rf"(?s)(?<![\w-])(?=.{{{origin['length']}}}(?![\w-]))", content)
        nearest = sorted((word.start() for word in words), key=lambda start: abs(start - origin["start"]))
        texts = (content[start:][: origin["length"]] for start in [origin["start"], *nearest[:_MOST_KEYS]])
        return next((text for text in texts if credentials.digest_of(text) == origin["digest"]), None)


def _read(path: Path) -> str:
    """Return the text of a small file, or an empty string."""
    with accesses.unobserved(), contextlib.suppress(OSError, ValueError):
        if path.is_file() and 0 < path.stat().st_size <= _MOST_BYTES:
            return path.read_text(encoding="utf-8")
    return ""

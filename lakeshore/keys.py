"""File keys: validate them, map them to paths, and find them in results.

A key is a POSIX path relative to a scope. This module accesses the disk only to resolve links.
"""

from __future__ import annotations

import os
import posixpath
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from lakeshore.errors import KeyContractError

_DRIVE = re.compile(r"[A-Za-z]:")
_NAME_BYTES = 255
_PATH_BYTES = 1023 if sys.platform == "darwin" else 4095
_MAX_PARTS = 255
_LONG_LIST = 1000


class KeyNotFound(KeyContractError, FileNotFoundError):
    """The key passed to `run.read` does not exist.

    This is also a `FileNotFoundError`, so that code written for ordinary files catches it.
    """


def normal(value: object, what: str) -> str:
    """Validate and normalize a key. The result may start with ``..``."""
    if not isinstance(value, str):
        raise KeyContractError(f"{what} {value!r}: expected a string, got {type(value).__name__}")
    path, fault = posixpath.normpath(value), ""
    if not value:
        fault = "is empty"
    elif "\0" in value:
        fault = "contains a NUL character"
    elif "\\" in value:
        fault = "contains a backslash, but the separator must be '/'"
    elif value.startswith("/"):
        fault = "is an absolute path"
    elif _DRIVE.match(value):
        fault = "starts with a drive letter"
    elif value.count("/") >= _MAX_PARTS:
        fault = f"has more than {_MAX_PARTS} path components"
    elif path == ".":
        fault = "refers to the scope itself"
    else:
        try:
            if max(len(part.encode()) for part in value.split("/")) > _NAME_BYTES:
                fault = f"has a path component longer than {_NAME_BYTES} bytes"
        except UnicodeEncodeError:
            fault = "is not valid Unicode"
    if fault:
        shown = value if len(value) <= 120 else value[:120] + "…"
        raise KeyContractError(
            f"invalid {what} {shown!r}: it {fault}. Use a relative path such as 'out/model.bin'."
        )
    return path


def join(prefix: str, value: object, what: str) -> str:
    """Join `value` to `prefix`, and return the path relative to the root ("" for the root itself)."""
    joined = posixpath.normpath(posixpath.join(prefix, normal(value, what)))
    if joined == ".." or joined.startswith("../"):
        raise KeyContractError(
            f"{what} {value!r} in scope {prefix!r} points outside the root directory. Use fewer '..' "
            "components."
        )
    return "" if joined == "." else joined


def inside(root: Path, full: str, what: str, shown: object) -> Path:
    """Return the path of `full` under `root`, after checking that no link leads outside the root."""
    path = root / full if full else root
    if len(os.fsencode(path)) > _PATH_BYTES:
        raise KeyContractError(
            f"{what} {str(shown)[:120] + '…'!r}: the full path would be longer than {_PATH_BYTES:,} bytes. "
            "Use a shorter key."
        )
    real, real_root = os.path.realpath(path), os.path.realpath(root)
    if real != real_root and not real.startswith(real_root.rstrip(os.sep) + os.sep):
        raise KeyContractError(
            f"{what} {shown!r}: a symbolic link in its path points to {real!r}, which is outside the root "
            f"directory {str(root)!r}. Links must stay inside the root."
        )
    return path


def absolute(root: object) -> Path:
    """Return a root directory as an absolute path. None means the current working directory."""
    if root is None:
        return Path.cwd()
    if not isinstance(root, (str, os.PathLike)) or "\0" in os.fspath(cast(str, root)):
        raise KeyContractError(f"root: expected the path of a directory, got {root!r}")
    if isinstance(root, Path) and root.is_absolute() and ".." not in root.parts:
        return root
    # resolve() would follow links, and show the user a path that they do not recognize.
    return Path(os.path.abspath(cast(str, root)))  # noqa: PTH100 - without resolving links


def check_prefix(prefix: object) -> str:
    """Validate and normalize a scope prefix ("" for the root). It must not lead outside the root."""
    return "" if prefix == "" else join("", prefix, "prefix")


def strings(value: object, depth: int = 8, kind: type = str) -> Iterator[str]:
    """Yield the strings (or instances of `kind`) in `value`, searching lists, tuples and dict values.

    The search goes level by level, so that a shared container is read only once, at its smallest depth.
    """
    relevant = (kind, list, tuple, dict)
    seen: dict[int, object] = {}  # the references keep the ids unique
    level: list[Any] = [value] if isinstance(value, relevant) else []
    while level:
        deeper: list[Any] = []
        for part in level:
            if isinstance(part, kind):
                yield str(part)
            elif depth and id(part) not in seen:
                seen[id(part)] = part
                deeper += _items_of(part, relevant)
        level = deeper
        depth -= 1


def _items_of(container: list[Any] | tuple[Any, ...] | dict[Any, Any], kinds: tuple[type, ...]) -> list[Any]:
    """Return the items or values of a container that are instances of `kinds`."""
    if isinstance(container, dict):
        return [item for item in container.values() if isinstance(item, kinds)]
    if len(container) > _LONG_LIST and not isinstance(container[0], kinds):
        return []  # a long list of numbers is data rather than keys
    return [item for item in container if isinstance(item, kinds)]


def mirror(manifest: Any, replace: Callable[[str], Any]) -> Any:
    """Return a copy of `manifest` with `replace(key)` in place of each key."""
    if isinstance(manifest, dict):
        return {name: mirror(item, replace) for name, item in manifest.items()}
    if isinstance(manifest, list):
        return [mirror(item, replace) for item in manifest]
    if isinstance(manifest, tuple):
        return tuple(mirror(item, replace) for item in manifest)
    return replace(manifest)

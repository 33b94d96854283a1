"""The versions of a kernel's packages. An object may load in another version, and then behave differently."""

from __future__ import annotations

import contextlib
import functools
import re
import sys
from collections.abc import Iterable, Mapping
from typing import Final

from lakeshore.base.integrations.libraries import version_of
from lakeshore.inventory import current_inventory, distributions_in

_TOP_MODULE: Final = re.compile(r"^(\w+)(?:/__init__\.py|\.py|\.[^/,]+\.so),", re.MULTILINE)


def read(modules: Iterable[str]) -> dict[str, str]:
    """Return the package and the version of each installed top-level module, as in ``"pillow 11.0"``."""
    inventory = current_inventory()
    packages = _packages_by_module(inventory.paths, inventory.digest)
    versions = {}
    for module in packages.keys() & modules:
        package = packages[module]
        # The module's own version comes first, since pip may have replaced its files after the import.
        versions[module] = f"{package} {version_of(module) or inventory.packages.get(package)}"
    return versions


def changes(saved: Mapping[str, str]) -> list[str]:
    """Describe the packages of a save that this process has in another version, or could not import."""
    now = read(sys.modules)
    changed = {before: now.get(module) for module, before in saved.items() if now.get(module) != before}
    return sorted(f"{before} (now {after or 'unavailable'})" for before, after in changed.items())


@functools.lru_cache(maxsize=1)
def _packages_by_module(folders: tuple[str, ...], _digest: str) -> dict[str, str]:
    """Do the work of `importlib.metadata.packages_distributions`, which takes seconds."""
    packages: dict[str, str] = {}
    for folder in reversed(folders):
        for package, (_, metadata) in distributions_in(folder).items():
            modules = [package.replace("-", "_")]
            if not metadata.with_name(modules[0]).exists():
                with contextlib.suppress(OSError, ValueError):
                    modules += _TOP_MODULE.findall((metadata / "RECORD").read_text("utf-8"))
            packages |= dict.fromkeys(modules, package)
    return packages

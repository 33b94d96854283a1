"""Build the command that reinstalls this copy of lakeshore, for use in error messages."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lakeshore.errors import NotSupported

NAME = "jupyter-lakeshore"
"""The name of the distribution."""


def install_command(*extras: str, upgrade: bool = False) -> str:
    """Return the command that reinstalls this copy of lakeshore with `extras`, or upgrades it.

    The command uses the directory or URL that this copy came from, since the package may not be on an index.
    """
    # Imported lazily, because only error messages need these modules.
    import json
    import shlex
    from importlib import metadata, util
    from urllib.parse import unquote, urlsplit

    pip = "pip install" if util.find_spec("pip") else "uv pip install"
    wanted = f"[{','.join(extras)}]" if extras else ""
    checkout = Path(__file__).parents[2]
    source: dict[str, Any] = {}
    if (checkout / "pyproject.toml").is_file():  # installed as editable, or only on the import path
        source = {"url": checkout.as_uri(), "dir_info": {"editable": True}}
    else:
        with contextlib.suppress(metadata.PackageNotFoundError):
            source = json.loads(metadata.distribution(NAME).read_text("direct_url.json") or "{}")
    url, place = source.get("url"), f"{NAME}{wanted}"
    if "dir_info" in source:
        folder = unquote(urlsplit(url).path)
        editable = "-e " if source["dir_info"].get("editable") else ""
        pull = f"git -C {shlex.quote(folder)} pull && " if upgrade else ""
        return f"{pull}{pip} {editable}{shlex.quote(f'{folder}{wanted}')}"
    if "vcs_info" in source:
        revision = source["vcs_info"].get("requested_revision")
        place += f" @ {source['vcs_info']['vcs']}+{url}{f'@{revision}' if revision else ''}"
        place += f"#subdirectory={source['subdirectory']}" if source.get("subdirectory") else ""
    elif url:
        place += f" @ {url}"
    return f"{pip} {'-U ' if upgrade else ''}{shlex.quote(place)}"


@contextlib.contextmanager
def requiring(extra: str, feature: str) -> Iterator[None]:
    """Import optional packages in the block. If one is missing, raise `NotSupported` with the command."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise NotSupported(
            f"{feature} requires {error.name}, which is not installed. Run: {install_command(extra)}"
        ) from None

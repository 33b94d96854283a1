"""Add an archive of the wheel's own files to the wheel. lakeshore/base/own_code.py explains its purpose.

See https://hatch.pypa.io/latest/plugins/build-hook/custom/.
"""

from __future__ import annotations

import tempfile
import zipfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ARCHIVE = "lakeshore/_sources.zip"


class ArchiveHook(BuildHookInterface):
    """Builds the archive in a temporary directory."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the archive, unless the installation is editable."""
        self._folder = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        path = Path(self._folder.name, "sources.zip")
        with zipfile.ZipFile(path, "w") as archive:
            for file in self.build_config.builder.recurse_included_files():
                # An entry without a date keeps the build reproducible.
                entry = zipfile.ZipInfo(Path(file.distribution_path).as_posix())
                archive.writestr(entry, Path(file.path).read_bytes(), zipfile.ZIP_DEFLATED)
        build_data["force_include"][str(path)] = ARCHIVE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary directory."""
        self._folder.cleanup()

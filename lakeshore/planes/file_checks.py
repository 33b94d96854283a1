"""The route through which `doctor` has a server look for the files of its jobs, and the answer."""

from __future__ import annotations

from typing import Any, Final, NamedTuple, cast

from lakeshore.base.text import plural, some
from lakeshore.planes.contract import Plane
from lakeshore.planes.health import Finding
from lakeshore.planes.protocol import Route

CHECK_FILES: Final = Route("POST", "/v1/namespaces/{ns}/check-files", extension=True)
CHECK_SECONDS: Final = 10.0
"""How long the search may take. It begins with the newest jobs."""
_RESTORE: Final = (
    "start the server with its earlier --storage (or LAKESHORE_HOME), or restore a backup that has the "
    "files. If they are lost for good, delete those jobs"
)


class FileCheck(NamedTuple):
    """The result of a search for the files that jobs have stored.

    Attributes
    ----------
    n_files : int
        The number of files that were looked for.
    missing : list of str
        Those that the storage lacks, as ``NAME of job ID``.
    n_unchecked : int
        The number of jobs for which there was no time.
    """

    n_files: int
    missing: list[str]
    n_unchecked: int

    def findings(self) -> list[Finding]:
        """Return what `doctor` shows, which is nothing if no job has stored a file."""
        rest = f"; {self.n_unchecked:,} older jobs were not checked" if self.n_unchecked else ""
        files = f"{self.n_files:,} {plural(self.n_files, 'file')}"
        if self.missing:
            found = f"the storage lacks {len(self.missing):,} of the jobs' {files}: {some(self.missing)}"
            return [Finding("files", "fault", found + rest, _RESTORE)]
        return [Finding("files", "ok", f"the storage has the jobs' {files}{rest}")] if self.n_files else []


def check_on_server(plane: Plane) -> FileCheck:
    """Ask a control plane. One that is too old raises `NotSupported`."""
    client = cast(Any, plane)._client
    body = client.with_timeout(max(client.timeout, 3 * CHECK_SECONDS)).request("doctor", CHECK_FILES, {}).body
    return FileCheck(body["n_files"], body["missing"], body["n_unchecked"])

"""Turn the options of ``kernel add`` into what a kernelspec stores, by asking the host."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.file_names import is_usable_path
from lakeshore.kernel.client.records import all_records
from lakeshore.kernel.client.sites import Host
from lakeshore.kernel.client.specs import Spec
from lakeshore.planes.ssh.address import LOCAL, SshAddress
from lakeshore.planes.ssh.command import Ssh, SshFailed
from lakeshore.planes.ssh.protocol import SHARED_HOME
from lakeshore.planes.ssh.setup import Setup

_COPY: Final = "copy"
_NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_OF_THE_HOST: Final = re.compile(r"HOME|PATH|PYTHONHOME|LAKESHORE_(HOME|URL)|\w+_VISIBLE_DEVICES")
_UNKNOWN: Final = "If --setup selects a Python in an allocation, pass its path as --python"


def variable_names(arguments: Iterable[str]) -> list[str]:
    """Return the names in the arguments of ``--env``. No error repeats what may be a value."""
    names = [name.strip() for argument in arguments for name in argument.split(",")]
    for name in names:
        is_value = name in os.environ.values() or (not name.isupper() and is_possible_credential("", name))
        if not _NAME.fullmatch(name) or (is_value and name not in os.environ):
            raise ValueError(
                "--env: expected only the name of a variable, as in `--env HF_TOKEN`, without `$` or `=`. "
                "Export its value before you start Jupyter."
            )
        if _OF_THE_HOST.fullmatch(name):
            raise ValueError(f"--env: the host needs its own {name}. To change it there, use --setup.")
    return list(dict.fromkeys(names))


def resolved(spec: Spec) -> Spec:
    """Return a kernelspec with the paths of its Python and of its saves, as they are after ``--setup``."""
    ssh = Ssh(SshAddress.read(spec.host or LOCAL))
    setup = Setup(ssh, spec.setup or "", is_for_slurm=spec.slurm is not None)
    if unset := [name for name in spec.env if name not in os.environ]:
        ssh.report(
            f"--env names {', '.join(unset)}, which is not set here. Export it before you start Jupyter"
        )
    python = None if spec.python == _COPY else spec.python
    try:
        if spec.setup and spec.python != _COPY:
            python = _python_after(setup, python)
    except SshFailed as error:
        if not (error.is_of_script and setup.is_for_slurm):
            raise
        ssh.report(f"--setup fails outside an allocation. {_UNKNOWN}.\n{error.output}")
        setup = setup._replace(commands="")
    return replace(spec, python=python, saves=None if spec.saves is None else _directory(setup, spec.saves))


def _python_after(setup: Setup, python: str | None) -> str | None:
    if python is not None:
        return python if "/" in python else setup.ask(f"type -P -- {shlex.quote(python)} || :")[-1] or python
    python, is_partial = setup.selection()
    if python is not None:
        setup.ssh.report(
            f"using {python}, which --setup selects. To use a copy of this environment instead, pass "
            f"--python {_COPY}"
        )
    elif is_partial:
        setup.ssh.report(f"a part of --setup needs an allocation, and was not tried. {_UNKNOWN}")
    return python


def _directory(setup: Setup, path: str) -> str:
    advice = "Pass a directory that outlasts an allocation, as in --saves '$SCRATCH'"
    if not path or not is_usable_path(path) or "SLURM_" in path:
        raise ValueError(f"--saves: cannot use {path!r}. {advice}.")
    if setup.ssh.address.is_local and not path.startswith(("~", "$")):
        path = str(Path(path).absolute())
    try:
        return setup.directory(path)
    except SshFailed as error:
        if not error.is_of_script:
            raise
        raise ValueError(f"--saves: cannot use {path!r} {error} {advice}.") from None


def prepare(site: Host, *, take_over: bool) -> None:
    """Prepare a host. A new one gets its own directory if another machine's agent has the shared one."""
    try:
        site.prepare(take_over=take_over)
    except SshFailed as error:
        # A known host may only have a new name, as a container does. Its kernels must stay in sight.
        is_known = any(record.host == site.spec.host and record.has_run for record in all_records())
        if SHARED_HOME not in error.output or is_known:
            raise
        own = site._ssh.run('own=$home-$(uname -n); mkdir -m 700 "$own"; echo "$own"')[-1]
        site._ssh.report(
            f"another machine uses the same home, so this one keeps its jobs and kernels in {own}"
        )
        site.prepare()

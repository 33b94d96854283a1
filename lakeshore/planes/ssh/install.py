"""Build a copy of this Python environment on a host.

The copy has two layers. ``packages/DIGEST`` holds the packages from an index. ``environments/DIGEST`` is a
small virtual environment on top of it, with lakeshore and the other packages that are sent as files. Editing
one of those therefore installs nothing.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from dataclasses import dataclass, field
from typing import Final

from packaging.utils import canonicalize_name

from lakeshore.base.install import NAME, install_command
from lakeshore.base.text import plural
from lakeshore.errors import NotSupported
from lakeshore.planes.ssh import tools, variants
from lakeshore.planes.ssh.command import SshFailed
from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.packages import (
    EXTRA,
    PYTHON,
    Environment,
    Files,
    Package,
    has_native_code,
    package_folders,
    too_large,
    without_links,
)
from lakeshore.planes.ssh.setup import Setup
from lakeshore.planes.ssh.tools import LAUNCHER, UV, Interpreter, Report, UvFailed, existing_python

_OFFLINE: Final = re.compile(r"Failed to fetch|error sending request|Network connectivity is disabled")
_PROGRESS: Final = re.compile(r"(Downloading|Installed|\s*Building) ")
_SHOWN_CHARACTERS: Final = 4000
_RUN_PROGRAM: Final = "-c 'import os, sys; os.execv(sys.argv[1], sys.argv[1:])'"


def install(
    host: Host, environment: Environment, python: str | None, report: Report, setup: Setup | None = None
) -> None:
    """Build ``environments/DIGEST`` on a host, unless it exists.

    Parameters
    ----------
    python : str or None
        An interpreter on the host, or its wrapper. Only lakeshore and its requirements are added to its
        packages.
    setup : Setup, optional
        The commands that this interpreter may need.

    Raises
    ------
    NotSupported
        If Python or a requirement of lakeshore is not available for the host.
    SshFailed
        If the connection is lost, or a step fails on the host.
    """
    target = f"environments/{environment.digest(python)}"
    packages = f"packages/{environment.packages_digest(python)}"
    if host.has(f"{target}/bin/python") or host.has(f"{target}/{LAUNCHER}"):
        return
    is_sufficient = host.is_local and python == sys.executable and environment.can_be_agent
    existing = None if python is None or is_sufficient else _find_python(host, python, packages, setup)
    if existing and existing.launcher:  # a site may change the interpreter that its wrapper starts
        packages = f"packages/{environment.packages_digest(f'{python} {existing.path} {existing.version}')}"
    else:  # the link `python` dangles if the interpreter was removed, as by an upgrade of the system
        host.run(f"[ -x {packages}/python ] || rm -rf {packages}")
    host.run(f"[ -x {target}/bin/python ] || [ -x {target}/{LAUNCHER} ] || rm -rf {target}")
    if is_sufficient:  # this needs no internet
        host.run(
            f'ln -s {shlex.quote(sys.executable)} "$work/python"; publish {packages}',
            {"record.json": b'{"notes": [], "unavailable": []}'},
        )
    elif not host.has(packages):
        if python is None:
            listed = (each.distribution.files or () for each in environment.packages.values())
            host.confirm(sum(file.size or 0 for files in listed for file in files))
        tools.send_uv(host, report)
        interpreter = existing or Interpreter(tools.matching_python(host, report), PYTHON.removesuffix("t"))
        _Packages(host, environment, interpreter, report, only_own=python is not None).install(packages)
    record = json.loads(host.run(f"touch {packages}; cat {packages}/record.json; echo")[0])
    files, notes = environment.packages[NAME].files()[0], record["notes"]
    notes += _nearest_notes(
        host, packages, [environment.packages[name] for name in record.get("nearest", ())]
    )
    unavailable = [environment.packages[name] for name in record["unavailable"]]
    for package in [*environment.sent(), *unavailable] if python is None else ():
        files |= _portable_files(host, package, notes)
    report("sending lakeshore")
    archive = {f"files/{name}": file for name, file in files.items()}
    archive["notes.json"] = json.dumps(notes).encode()
    host.libraries = record.get("libraries", "")
    flags = [] if python is None else ["--existing", f"--libraries={host.libraries}"]
    if host.is_local and python == sys.executable:  # environment modules add directories through PYTHONPATH
        flags += [f"--also={folder}" for folder in package_folders()]
    start = f'"$(readlink {packages}/python)" -I'
    if existing and existing.launcher:  # -I would ignore the wrapper's variables
        archive[LAUNCHER] = existing.launcher.encode()
        start = f'chmod +x "$work/{LAUNCHER}"; {existing.command} -P'
    host.run(
        f'{start} "$work/files/lakeshore/agent/assemble.py" {shlex.join(flags)} '
        f'"$work" "$home/{packages}" "$home/{target}"; publish {target}',
        archive,
        label="lakeshore",
    )


def environment_of_agent(host: Host, environment: Environment, python: str | None, report: Report) -> str:
    """Return the directory in which the agent runs. That is the result of `install`, unless it has a wrapper.

    The agent stays outside wrappers, because it needs the host's sbatch, and also starts the workers of other
    environments.
    """
    if host.has(f"environments/{environment.digest(python)}/{LAUNCHER}"):
        python = sys.executable if host.is_local else tools.matching_python(host, report)
        install(host, environment, python, report)
    return f"environments/{environment.digest(python)}"


def _find_python(host: Host, python: str, packages: str, setup: Setup | None) -> Interpreter:
    # With the libraries that an earlier installation has recorded, the interpreter needs no --setup.
    earlier = host.run(f"cat {packages}/record.json 2>/dev/null || printf {{}}; echo")[0]
    host.libraries = json.loads(earlier).get("libraries", "")
    found = existing_python(host, python, setup)
    host.libraries = found.libraries or host.libraries
    return found


def _nearest_notes(host: Host, folder: str, packages: list[Package]) -> list[str]:
    """Name the versions that the host has got instead of those of some conda packages."""
    if not packages:
        return []
    installed = {}
    for entry in host.run(f"ls {folder}/site-packages"):
        if entry.endswith(".dist-info"):
            name, _, version = entry.removesuffix(".dist-info").rpartition("-")
            installed[str(canonicalize_name(name))] = version
    return [
        f"conda's {each.name} {each.version} is not on the package index, so the host has the nearest "
        f"version, {installed[each.name]}"
        for each in packages
        if each.name in installed
    ]


def _why_not_portable(host: Host, package: Package, files: Files) -> str | None:
    """Return why the files of a package would not work on a host, or None if they would."""
    if all(name.partition("/")[0].endswith(".dist-info") for name in files):
        return "its files were not found on this machine"
    if has_native_code(files) and (
        package.is_from_conda or not (package.source and host.is_like_this_machine)
    ):
        return "its compiled files only work on this machine"
    return None


def _portable_files(host: Host, package: Package, notes: list[str]) -> Files:
    """Return the files of a package if they work on a host. Otherwise add a note, and return none."""
    files, large = package.files()
    reason = (
        "it is not on a package index" if package.source else "the package index has no build for the host"
    )
    problem = _why_not_portable(host, package, files)
    if problem is None:
        if large:
            notes.append(too_large(package, large))
        links = package.hidden_links()
        if links:
            notes.append(without_links(package, links))
        return files
    notes.append(f"{package.name} {package.version} was not copied: {reason}, and {problem}")
    return {}


@dataclass
class _Packages:
    """One installation of the packages from an index. It changes its plan until uv succeeds."""

    host: Host
    environment: Environment
    interpreter: Interpreter
    report: Report
    only_own: bool
    is_offline: bool = False
    notes: list[str] = field(default_factory=list)
    unavailable: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._own, self._needed = self.environment.own_requirements(), self.environment.own_packages()
        pins = self.environment.pins(self.host.markers)
        self._pins = {name: pin for name, pin in pins.items() if name in self._needed or not self.only_own}
        self._nearest: dict[str, list[str]] = {}  # the version ranges that are left to try, by package
        self._variants = [create(self.host, self._pins) for create in variants.VARIANTS.declared(self._pins)]

    def install(self, target: str) -> None:
        """Install the packages into a directory on the host."""
        count = f"{len(self._pins)} {plural(len(self._pins), 'package')}"
        self.report(f"installing {'the packages that lakeshore needs' if self.only_own else count}")
        while True:
            try:
                self._attempt(target)
                return
            except SshFailed as error:
                if not error.is_of_script:
                    raise
                output = error.output
            except UvFailed as error:
                output = str(error)
            if not self._adapt(output):
                instead = "select an existing environment there with --python PATH"
                if self.host.is_local:
                    instead = f"first run `{install_command(EXTRA)}`"
                raise NotSupported(
                    f"cannot install the packages on {self.host.name}. Fix the problem below and connect "
                    f"again, or {instead}.\n{output[-_SHOWN_CHARACTERS:]}"
                )

    def _adapt(self, output: str) -> bool:
        """Change the plan after uv has failed with this output. Return False if nothing would help."""
        culprit = self._culprit(output)
        if any(variant.adapt(output, culprit) for variant in self._variants):
            return True
        if _OFFLINE.search(output):
            if self.is_offline or self.host.is_local:
                return False
            self.report(
                "the host cannot reach the package index, so this machine is downloading the packages"
            )
            self.is_offline = True
            for variant in self._variants:
                variant.reconsider(None)
        elif culprit is None:
            return False
        elif culprit in self._needed:
            version = self._pins.pop(culprit)
            self.notes.append(
                f"{culprit} {version} is not available for the host, so another version is used there"
            )
        elif not self._widen(culprit):
            del self._pins[culprit]
            self.unavailable.append(culprit)
        return True

    def _widen(self, name: str) -> bool:
        """Accept more versions of a conda package whose own files cannot be sent. Return False at the end."""
        package = self.environment.packages[name]
        if name in self._nearest:
            del self._nearest[name][0]
        elif package.is_from_conda and _why_not_portable(self.host, package, package.files()[0]):
            self._nearest[name] = variants.ranges_near(self._pins[name])
        if not self._nearest.get(name):
            self._nearest.pop(name, None)
            return False
        for variant in self._variants:
            variant.reconsider(name)
        return True

    def _culprit(self, output: str) -> str | None:
        """Return the package that uv could not install. It is the first one that its explanation names."""
        if (found := variants.UNAVAILABLE.search(output)) is None:
            return None
        explanation = output[found.end() :]
        named = [
            *re.findall(r"([\w.-]+)\s+was\s+not\s+found", explanation),
            *(name for name in self._nearest if re.search(rf"(?<![\w.-]){name}[<>=]", explanation)),
            *re.findall(r"([\w.-]+)(?:\[[^]]*\])?==", explanation),
        ]
        return next((name for name in map(canonicalize_name, named) if name in self._pins), None)

    def _attempt(self, target: str) -> None:
        versions = {name: f"=={version}" for name, version in self._pins.items()}
        versions |= {name: ranges[0] for name, ranges in self._nearest.items()}
        pins = [f"{name}{version}" for name, version in versions.items()]
        sent = [] if self.only_own else [package.name for package in self.environment.sent()]
        lists = {
            "requirements.txt": [*pins, *map(str, self._own)],
            "overrides.txt": pins,  # the versions on this machine apply even if they contradict each other
            "excludes.txt": [NAME, *sent, *self.unavailable],
        }
        arguments = ["pip", "install", "--target", "site-packages", "--requirements", "requirements.txt"]
        arguments += ["--overrides", "overrides.txt", "--excludes", "excludes.txt"]
        notes = list(self.notes)
        for variant in self._variants:
            additions = variant.additions()
            lists["requirements.txt"] += additions.requirements
            lists["overrides.txt"] += additions.overrides
            arguments += additions.arguments
            notes += additions.notes
        files: Files = {
            name: "".join(f"{line}\n" for line in lines).encode() for name, lines in lists.items()
        }
        record = {
            "notes": notes,
            "unavailable": self.unavailable,
            "nearest": list(self._nearest),
            "libraries": self.host.libraries,
        }
        files["record.json"] = json.dumps(record).encode()
        python = shlex.quote(self.interpreter.path)
        publish = f'ln -s {python} "$work/python"; publish "$home/{target}"'
        if not self.is_offline:
            uv = f"{self.interpreter.command} {_RUN_PROGRAM} {UV}" if self.interpreter.launcher else UV
            script = f'cd "$work"; UV_HTTP_RETRIES=2 {uv} {shlex.join(arguments)} --python {python} 2>&1'
            self.host.run(f"{script}; {publish}", files, on_line=self._show)
            return
        driver = self.host.ask_nvidia_smi("driver_version")
        with tools.staging() as folder:
            for name, content in files.items():
                assert isinstance(content, bytes)
                (folder / name).write_bytes(content)
            arguments += ["--python", sys.executable, "--python-version", self.interpreter.version]
            arguments += ["--python-platform", self.host.wheel_platform]
            variables = {"UV_CUDA_DRIVER_VERSION": driver} if driver else {}
            tools.run_uv(*arguments, folder=folder, on_line=self._show, variables=variables)
            self.host.run(publish, tools.files_in(folder), label="packages")

    def _show(self, line: str) -> None:
        if _PROGRESS.match(line):
            self.report(f"uv: {line.strip()}")

"""Check that the frameworks of an environment can compute on a worker's GPU. They may use the CPU quietly."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from lakeshore.base.gpus.devices import nvidia_smi
from lakeshore.base.text import duration, one_line
from lakeshore.planes.ssh.protocol import CHECK_SECONDS
from lakeshore.planes.ssh.variants import FRAMEWORKS, Framework

_MARK: Final = "lakeshore: "
_PROGRAM: Final = """\
import importlib.util, json, re, warnings
if importlib.util.find_spec({module!r}):
    with warnings.catch_warnings(record=True) as caught:
        import {module}
        del caught[:]
        fault = "does not see the GPU, so it will only use the CPU"
        try:
            problem = None if {sees_gpu} else {problem}
        except AttributeError:  # the check does not fit this version, which says nothing about the GPU
            problem = None
        except Exception as error:
            fault, problem = "cannot compute on the GPU", str(error).strip().partition("\\n")[0]
            if re.search("out.of.memory|busy or unavailable", problem, re.IGNORECASE):
                problem = None  # another program is in the way, and the build may well work
    print("\\n{mark}" + json.dumps([{module}.__version__, fault, problem]))
"""


def problems(python: Path, variables: Mapping[str, str], existing: str | None) -> list[str]:
    """Return a note for each installed framework that does not see a GPU, or cannot compute on it.

    Parameters
    ----------
    variables : mapping
        The environment of a worker.
    existing : str or None
        The value of ``--python``.
    """
    frameworks = FRAMEWORKS.declared()
    found = (_problem(each, python, variables, CHECK_SECONDS / len(frameworks)) for each in frameworks)
    return [f"{text}. {_advice(variables, existing)}" for text in found if text is not None]


def _problem(framework: Framework, python: Path, variables: Mapping[str, str], seconds: float) -> str | None:
    unknown = f"could not check whether {framework.name} sees the GPU"
    try:
        done = subprocess.run(  # noqa: S603 - an interpreter that we installed
            [python, "-P", "-c", _PROGRAM.format(mark=_MARK, **framework._asdict())],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            env={**variables, **framework.variables},
            timeout=seconds,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        return f"{unknown}, because it did not start within {duration(error.timeout)}"
    answers = [line.removeprefix(_MARK) for line in done.stdout.splitlines() if line.startswith(_MARK)]
    if answers:
        version, fault, problem = json.loads(answers[-1])
        if problem is None:
            return None
        reason = one_line(problem, 400).removesuffix(".")
        return f"{framework.name} {version} {fault}: {reason}"
    if done.returncode == 0:  # it is not installed
        return None
    last_line = done.stderr.strip().rpartition("\n")[2] or f"status {done.returncode}"
    return f"{unknown}, because it failed: {one_line(last_line, 400).removesuffix('.')}"


def _advice(variables: Mapping[str, str], existing: str | None) -> str:
    query = nvidia_smi(variables, "--query-gpu=driver_version", "--format=csv,noheader")
    version = query.partition("\n")[0].strip()
    driver = (
        f"the host's GPU and its NVIDIA driver ({version})" if version else "the host's GPU and its driver"
    )
    if existing is not None:
        return f"Install a build for {driver} in {existing}, and connect again"
    return (
        f"Install a version on this machine that supports {driver}, or prepare an environment on the host "
        "and connect with --python PATH. After an update of the driver or of lakeshore, run `lakeshore "
        "disconnect HOST --remove` and connect again"
    )

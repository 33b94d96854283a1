"""Create an environment for each supported Python, with lakeshore and the packages of its tests.

    python3 .ci/environments.py FOLDER 3.11 3.15
    python3 .ci/environments.py FOLDER --form long  with what that form needs; the default is `full`
    python3 .ci/environments.py FOLDER --prepare    once tasks.py has filled `.venv`

The environment of the oldest Python is `.venv`, which tasks.py fills. The others are created in FOLDER.
A missing interpreter is installed there from conda-forge, and it is an error if that is not possible.
"""

import argparse
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# These come before an installed checkout, whose tasks.py would run its own tests.
sys.path[1:1] = [str(ROOT), str(ROOT / "tests")]
import tasks  # noqa: E402 - it needs the path

VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
OLDEST, NEWEST = VERSIONS[0], VERSIONS[-1]
WITH_OLD_LIBRARIES = "3.12"
WITH_HUB = "3.12"  # not the Python of the browser's tests, whose servers would load jupyter-server-proxy
INSTALLERS = ("micromamba", "mamba", "conda")
COMMON_MODULES = "ipykernel.kernelapp, ipywidgets, matplotlib.pyplot, nbconvert, pandas, sklearn.ensemble"
LARGE_MODULES = "jax, lightning, torch._dynamo, transformers.trainer"
FORMS = ("gate", "full", "long")


def python_of(folder: Path, version: str) -> Path:
    """Return the path of the interpreter in a version's environment."""
    environment = ROOT / ".venv" if version == OLDEST else folder / version
    return environment / "bin" / "python"


def has_version(program: Path, version: str) -> bool:
    """Return whether a program is this Python, and can create environments."""
    check = f"import ensurepip, sys; sys.exit('%d.%d' % sys.version_info[:2] != '{version}')"
    return program.exists() and subprocess.run([program, "-c", check], capture_output=True).returncode == 0


def suits_lab_machines(program: Path) -> bool:
    """Return whether the user of a lab machine may run a program. Only root can create such a machine."""
    real = program.resolve()
    return os.geteuid() != 0 or all(each.stat().st_mode & stat.S_IXOTH for each in (real, *real.parents))


def interpreter(folder: Path, version: str) -> Path:
    """Find or install a Python. The system's comes first, since it starts faster than pyenv's build."""
    prefix = folder / f"python-{version}"
    installed = prefix / "bin" / f"python{version}"
    on_path = shutil.which(installed.name)
    for program in (Path("/usr/bin", installed.name), Path(on_path or installed), installed):
        if has_version(program, version) and suits_lab_machines(program):
            return program
    installer = next(filter(None, map(shutil.which, INSTALLERS)), None)
    if installer is None:
        sys.exit(f"Python {version} is missing. Put {installed.name} or micromamba on the PATH.")
    options = ["--quiet", "--yes", "--prefix", prefix, "--override-channels", "--channel", "conda-forge"]
    subprocess.run([installer, "create", *options, f"python={version}"], check=True)
    return installed


def create(folder: Path, version: str, form: str) -> None:
    """Create a version's environment, or bring it up to date."""
    python = python_of(folder, version)
    if not python.exists():
        subprocess.run([interpreter(folder, version), "-m", "venv", python.parents[1]], check=True)
    if not has_version(python, version):
        sys.exit(f"{python} is not Python {version}. Delete its environment, and try again.")
    if version == OLDEST:
        add_cpythons_tests(python, version)
        if form != "gate":
            add_compiler(python, version)
        return
    pins = ["--requirement", "tests/oldest.txt"] if version == WITH_OLD_LIBRARIES else []
    extras = ".[dev,test-hub]" if version == WITH_HUB and form == "long" else ".[dev]"
    uv_pip(python, "install", "--editable", extras, *pins)
    prepare(python, COMMON_MODULES)


def add_cpythons_tests(python: Path, version: str) -> None:
    """Install the tests of Debian's Python. lakeshore's executor must pass those of `concurrent.futures`."""
    is_debians = python.resolve().parent == Path("/usr/bin")
    has_tests = any(Path(f"/usr/lib/python{version}/test").glob("test_concurrent_futures*"))
    if is_debians and tasks.as_root() and not has_tests:
        tasks.apt_install(f"libpython{version}-testsuite")


def add_compiler(python: Path, version: str) -> None:
    """Install what the tests of `%%cython` need. Only Debian's Python comes without its headers."""
    packages = [] if shutil.which("gcc") else ["gcc", "libc6-dev"]
    is_debians = python.resolve().parent == Path("/usr/bin")
    if is_debians and not Path(f"/usr/include/python{version}/Python.h").exists():
        packages.append(f"libpython{version}-dev")
    if packages and tasks.as_root():
        tasks.apt_install(*packages)


def uv_pip(python: Path, *arguments: str) -> None:
    """Change the packages of an environment."""
    uv = shutil.which("uv") or ROOT / ".venv" / "bin" / "uv"
    subprocess.run([uv, "pip", *arguments, "--quiet", "--python", python], cwd=ROOT, check=True)


def prepare(python: Path, modules: str) -> None:
    """Make the processes of an environment start quickly. Compiling all its packages would take minutes."""
    # jsonschema imports this optional package if it can, which adds two seconds to `import nbformat`.
    uv_pip(python, "uninstall", "rfc3987-syntax")
    subprocess.run([python, "-m", "compileall", "-q", "lakeshore"], cwd=ROOT, check=True)
    subprocess.run([python, "-E", "-c", f"import {modules}"], check=True)


def main() -> None:
    """Do what the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=lambda text: Path(text).resolve())
    parser.add_argument("versions", nargs="*")
    parser.add_argument("--form", choices=FORMS, default="full")
    parser.add_argument("--prepare", action="store_true")
    options = parser.parse_args()
    if options.prepare:
        tasks.install("docs")  # the guide is built beside the tests, whose packages must not change
        prepare(python_of(options.folder, OLDEST), f"{COMMON_MODULES}, {LARGE_MODULES}")
        return
    for version in options.versions or VERSIONS:
        create(options.folder, version, options.form)


if __name__ == "__main__":
    main()

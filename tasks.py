"""The repository's commands. They require only Python 3.11+ and git, and use only the standard library.

    python3 tasks.py demo        run the tutorial's training job and watch it stream
    python3 tasks.py test        run the basic tests; `test quick`, `test gate` and `test all` run more
    python3 tasks.py test SUITE  run the slower tests of one suite, such as cells, hosts or browser
    python3 tasks.py lint        run ruff and mypy --strict
    python3 tasks.py extension   check the types and the format of the JupyterLab extension; this needs npm
    python3 tasks.py docs        build the guide into build/docs
    python3 tasks.py reference   update the generated text of the guide
    python3 tasks.py lab         open the notebooks in JupyterLab
    python3 tasks.py notebooks   run the notebooks afresh and save their outputs
    python3 tasks.py programs    as root on Debian, install the programs that `test all` uses
    python3 tasks.py libraries   install PyTorch and the other large libraries that `test all` uses

A command creates `.venv` if it is missing, installs the packages that it needs there, and runs in it.
This file avoids new syntax, so that an old interpreter can report that it is too old.
"""

import contextlib
import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

MINIMUM = (3, 11)
HERE = "{}.{}".format(*sys.version_info)
ROOT = pathlib.Path(__file__).resolve().parent
VENV = ROOT / ".venv"
POSIX_PYTHON = VENV / "bin" / "python"
WINDOWS_PYTHON = VENV / "Scripts" / "python.exe"
PYTHON = str(WINDOWS_PYTHON if os.name == "nt" else POSIX_PYTHON)
STAMP = VENV / "lakeshore-installed.json"
EXTRAS = {
    "demo": "notebooks",
    "test": "test",
    "libraries": "dev",
    "lint": "dev",
    "docs": "docs",
    "reference": "notebooks",
    "lab": "notebooks",
    "notebooks": "notebooks",
}
INCLUDED = {"test": ("notebooks",), "dev": ("notebooks", "test")}  # the extras that an extra installs
NBVAL = ("--nbval", "--nbval-current-env", "--nbval-sanitize-with", "notebooks/sanitize.cfg")
# Sorting the files by size would undo the order that tests/conftest.py gives them.
BY_FILE = ("--dist", "loadfile", "--no-loadscope-reorder")
PROGRAMS = {  # each program that some tests use, with its Debian packages
    "chromium": ["chromium", "fonts-dejavu-core"],
    "chromium-headless-shell": ["chromium-headless-shell"],
    "nginx": ["nginx-light"],
    "pgbouncer": ["pgbouncer"],
    "/usr/sbin/sshd": ["openssh-server", "openssh-client"],
    "sshfs": ["sshfs"],
    "/usr/sbin/slurmctld": ["slurm-wlm", "munge"],
    "ip": ["iproute2"],
    "promtool": ["prometheus"],
    "systemd-analyze": ["systemd"],
}
GATE_PROGRAMS = ("chromium", "chromium-headless-shell", "/usr/sbin/sshd", "ip")
# See tests/suites.py.
SUITES = (
    "cells",
    "libraries",
    "hosts",
    "browser",
    "versions",
    "macos",
    "windows",
    "hub",
    "stores",
    "queue",
    "main",
    "core",
)
MORE_TESTS = """\
  python3 tasks.py test quick   all quick tests; this installs PyTorch and PostgreSQL into .venv
  python3 tasks.py test cells   one suite of slower tests; CONTRIBUTING.md lists the suites
  python3 tasks.py test gate    the tests that each change must pass
  bash .ci/run                  all checks that a change must pass"""
NO_TESTS = 5  # the exit code of pytest if it has selected nothing
TORCH = "2.13.0"
TORCH_CPU_INDEX = "https://download.pytorch.org/whl/cpu"


class TaskError(Exception):
    """A task cannot continue. The message says what to do."""


def say(text):
    """Print a progress line, and flush it even if the output is a pipe."""
    print(f"[lakeshore] {text}", flush=True)


def run(command, **options):
    """Run a command in the repository and return its exit code."""
    options.setdefault("cwd", str(ROOT))
    options.setdefault("stdin", subprocess.DEVNULL)
    return subprocess.call(command, **options)


def as_root():
    """Return whether system packages can be installed."""
    return hasattr(os, "geteuid") and os.geteuid() == 0 and shutil.which("apt-get") is not None


def apt_install(*packages):
    """Install Debian packages without asking; return whether it worked."""
    env = dict(os.environ, DEBIAN_FRONTEND="noninteractive")
    wait = ["-q", "-o", "DPkg::Lock::Timeout=120"]
    say("installing " + " ".join(packages) + " with apt-get")
    with tempfile.TemporaryFile() as log:
        for step in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
            if run(["apt-get", *wait, *step], env=env, stdout=log, stderr=log) != 0 and step != ["update"]:
                log.seek(0)
                say("apt-get failed: " + log.read().decode(errors="replace").strip()[-600:])
                return False
    return True


# -- the environment ---------------------------------------------------------------------------


def newer_python():
    """Find an interpreter of at least the minimum version on the PATH."""
    for minor in range(MINIMUM[1] + 4, MINIMUM[1] - 1, -1):
        found = shutil.which(f"python3.{minor}")
        if found and run([found, "-c", "pass"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0:
            return found
    return None


def check_python():
    """Restart with a newer interpreter if this one is too old."""
    if sys.version_info >= MINIMUM:
        return
    found = newer_python()
    if found is None:
        raise TaskError(
            f"this is Python {HERE} ({sys.executable}) and lakeshore needs "
            f"{MINIMUM[0]}.{MINIMUM[1]} or newer; none is on the PATH. Install one and run tasks.py with it."
        )
    say(f"this is Python {HERE}; switching to {found}")
    os.execv(found, [found, *sys.argv])


def venv_works():
    """Return whether `.venv` has an interpreter that starts and is new enough."""
    test = f"import sys; sys.exit(sys.version_info < {MINIMUM})"
    return pathlib.Path(PYTHON).exists() and run([PYTHON, "-c", test], stderr=subprocess.DEVNULL) == 0


def make_venv():
    """Create `.venv` with the first tool that works: venv, uv, virtualenv, Debian's python3-venv."""
    # WSL and Windows may share a checkout. Windows cannot follow the link to the interpreter of WSL.
    if (POSIX_PYTHON if os.name == "nt" else WINDOWS_PYTHON).parent.exists():
        raise TaskError(
            f"{VENV} belongs to another operating system. Rename or delete it, or use another clone."
        )
    ways = [[sys.executable, "-m", "venv", str(VENV)]]
    uv = shutil.which("uv")
    if uv:
        ways.append([uv, "venv", "--quiet", "--seed", "--python", sys.executable, str(VENV)])
    ways.append([sys.executable, "-m", "virtualenv", "--quiet", str(VENV)])
    for way in ways:
        shutil.rmtree(VENV, ignore_errors=True)
        with tempfile.TemporaryFile() as log:
            if run(way, stdout=log, stderr=log) == 0 and venv_works():
                return
    package = f"python{HERE}-venv"
    if as_root() and apt_install(package):
        shutil.rmtree(VENV, ignore_errors=True)
        if run([sys.executable, "-m", "venv", str(VENV)]) == 0 and venv_works():
            return
    shutil.rmtree(VENV, ignore_errors=True)
    debian = (
        f"On Debian and Ubuntu, apt-get install {package} also helps. " if shutil.which("apt-get") else ""
    )
    raise TaskError(
        f"could not create a virtual environment with {sys.executable}: its venv module does not work here. "
        f"Install uv or virtualenv. {debian}Then run this again."
    )


def wanted():
    """Describe what an installation depends on, to tell when it is out of date."""
    # Even an editable installation has a copy of the extension.
    files = [ROOT / "pyproject.toml", *sorted(ROOT.glob("widgets/*/labextension/**/*.js*"))]
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    return {"pyproject": digest, "root": str(ROOT)}


def read_stamp():
    """Return the record of the last installation, or {} if there was none."""
    with contextlib.suppress(OSError, ValueError):
        return dict(json.loads(STAMP.read_text()))
    return {}


def installed(extra):
    """Return whether the last installation is up to date and includes `extra`."""
    stamp = read_stamp()
    same = all(stamp.get(key) == value for key, value in wanted().items())
    return same and extra in stamp.get("extras", []) and venv_works()


def install(extra):
    """Install the project, editable and with `extra`, unless that is done already."""
    if installed(extra):
        return
    started = time.time()
    if not venv_works():
        say(f"creating .venv with Python {HERE}")
        make_venv()
    extras = sorted({extra, *read_stamp().get("extras", []), *INCLUDED.get(extra, ())})
    target = f".[{','.join(extras)}]"
    say(f"installing lakeshore{target[1:]} into .venv")
    if not any(run(command) == 0 for command in installers(target)):
        raise TaskError(
            "the installation failed; the lines above say why. Without a network, point pip at a mirror "
            "or a folder of wheels (PIP_INDEX_URL, PIP_FIND_LINKS) and run this again."
        )
    STAMP.write_text(json.dumps(dict(wanted(), extras=extras)))
    say(f"installed in {time.time() - started:.1f} s")


def installers(target):
    """Yield the commands that can install `target`, the fastest first."""
    pip = [PYTHON, "-m", "pip", "--disable-pip-version-check"]
    uv = shutil.which("uv")
    arguments = ["pip", "install", "--quiet", "--python", PYTHON, "-e", target]
    if uv:
        yield [uv, *arguments]
    elif run([*pip, "install", "--quiet", "uv"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0:
        yield [PYTHON, "-m", "uv", *arguments]
    say("falling back to pip, which is slower than uv")
    yield [*pip, "install", "--quiet", "-e", target]


@contextlib.contextmanager
def isolated():
    """Yield an environment in which neither lakeshore nor Jupyter touches the user's own files."""
    home = tempfile.mkdtemp(prefix="lakeshore-")
    env = dict(os.environ, JUPYTER_PLATFORM_DIRS="1", PYDEVD_DISABLE_FILE_VALIDATION="1")
    env.pop(
        "PYTHONDONTWRITEBYTECODE", None
    )  # tests start hundreds of processes; each would compile everything
    for name in ("JUPYTER_PATH", "JUPYTER_CONFIG_PATH", "LAKESHORE_URL", "LAKESHORE_NAMESPACE"):
        env.pop(name, None)
    for name, folder in (
        ("LAKESHORE_HOME", "lakeshore"),
        ("JUPYTER_CONFIG_DIR", "config"),
        ("JUPYTER_DATA_DIR", "data"),
        ("JUPYTER_RUNTIME_DIR", "runtime"),
        ("JUPYTERLAB_SETTINGS_DIR", "settings"),
        ("JUPYTERLAB_WORKSPACES_DIR", "workspaces"),
        ("IPYTHONDIR", "ipython"),
        ("MPLCONFIGDIR", "matplotlib"),
    ):
        env[name] = str(pathlib.Path(home, folder))
        pathlib.Path(env[name]).mkdir(mode=0o700)
    try:
        yield env
    finally:
        shutil.rmtree(home, ignore_errors=True)


# -- the tasks ---------------------------------------------------------------------------------


def demo(arguments):
    """Run the training notebook in a real kernel and print what it streams."""
    with isolated() as env:
        del env["LAKESHORE_HOME"]
        return run([PYTHON, "notebooks/demo.py", "--started", repr(STARTED), *arguments], env=env)


def programs(arguments):
    """Install the missing programs of the tests if that is possible, and name those that stay missing.

    With the argument `gate`, only the gate's tests count.
    """
    needed = GATE_PROGRAMS if arguments == ["gate"] else PROGRAMS
    missing = [name for name in needed if shutil.which(name) is None]
    packages = [package for name in missing for package in PROGRAMS[name]]
    if packages and as_root() and not apt_install(*packages):
        return 1
    for name in missing:
        if shutil.which(name) is None:
            say(f"{name} is not on the PATH, so the tests that need it may be skipped")
    return 0


def torch_installers():
    """Return the commands that may install a CPU build of PyTorch, in the order to try them.

    On Linux the plain version is a CUDA build of several GB, which a version with `+cpu` never matches. They
    use pip, since uv does not read the folders and mirrors of pip's configuration.
    """
    pip = [PYTHON, "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--only-binary", ":all:"]
    pip.append("--no-compile")  # most of its modules are never imported
    if sys.platform != "linux":
        return [[*pip, f"torch=={TORCH}"]]
    cpu = [*pip, f"torch=={TORCH}+cpu"]
    return [cpu, [*cpu, "--index-url", TORCH_CPU_INDEX, "--timeout", "10", "--retries", "0"]]


def install_torch():
    """Install a CPU build of PyTorch unless `.venv` has any build; return whether it has one now."""
    if run([PYTHON, "-c", "import importlib.util as u, sys; sys.exit(u.find_spec('torch') is None)"]) == 0:
        return True
    say(f"installing a CPU build of PyTorch {TORCH} into .venv")
    for command in torch_installers():
        with tempfile.TemporaryFile() as log:
            if run(command, stdout=log, stderr=log) == 0:
                return True
            log.seek(0)
            reason = log.read().decode(errors="replace").strip().rpartition("\n")[2]
    say(f"PyTorch could not be installed: its tests will be skipped. pip said: {reason}")
    return False


def libraries(_):
    """Install PyTorch and the other large libraries of the tests. Fail if there is no PyTorch."""
    if not install_torch():  # the other libraries would install a CUDA build of several GB
        return 1
    install("test-libraries")
    return 0


def run_in_parallel(env, markers, *options):
    """Run the tests and notebooks that `markers` select in one run, so that waiting overlaps computing."""
    processes = min(2 * (os.cpu_count() or 1), 16)
    parallel = ["-n", str(processes), *BY_FILE, *options]
    return run(
        [PYTHON, "-m", "pytest", "-q", *parallel, *NBVAL, "-m", markers, "tests", "notebooks"], env=env
    )


def timing_files():
    """Return the test files that use the `timing` marker. Collecting only these is much faster."""
    files = sorted((ROOT / "tests").rglob("test_*.py"))
    return [str(file.relative_to(ROOT)) for file in files if "mark.timing" in file.read_text("utf-8")]


def basic_tests():
    """Run the tests that need only the demo's packages and pytest, and say how to run more."""
    with isolated() as env:
        code = run_in_parallel(env, "quick", "--suite=basic", "-k", "not postgres", "-rfE")
    say(f"the basic tests {'failed' if code else 'passed'} after {time.time() - STARTED:.0f} s. To run more:")
    print(MORE_TESTS)
    return code


def test(arguments):
    """Run the basic tests, the `quick` ones, `all`, the `rest` that are not quick, or one suite of that rest.

    `gate` runs the quick tests and the rest of the gate's files.
    Any other arguments are passed to pytest. A failed test is never rerun.
    """
    if not arguments:
        return basic_tests()
    names = ("quick", "gate", "all", "rest", *SUITES)
    first = arguments[0]
    if first.isalpha() and first not in names and not (ROOT / first).exists():
        raise TaskError(f"unknown suite {first!r}; expected a path or one of {', '.join(names)}")
    install("dev")
    has_torch = install_torch()
    with isolated() as env:
        if arguments == ["quick"]:
            return run_in_parallel(env, "quick")
        if len(arguments) > 1 or first not in names:
            return run([PYTHON, "-m", "pytest", *arguments], env=env)
        programs(arguments)
        if has_torch:  # otherwise these libraries would install a CUDA build of several GB
            install("test-libraries")
        markers = "not timing" if arguments == ["all"] else "not timing and not quick"
        suite = [f"--suite={name}" for name in arguments if name in ("gate", *SUITES)]
        quick_code = run_in_parallel(env, "quick") if arguments == ["gate"] else 0
        code = run_in_parallel(env, markers, *suite)
        timing = [PYTHON, "-m", "pytest", "-q", "-m", "timing", "-p", "no:nbval", *suite, *timing_files()]
        timing_code = run(timing, env=env)
        if suite and timing_code == NO_TESTS:
            timing_code = 0
        return quick_code or code or timing_code


def lint(_):
    """Check style, format and types."""
    steps = (["ruff", "check", "."], ["ruff", "format", "--check", "."], ["mypy"], ["mypy", "tests/typing"])
    return max([run([PYTHON, "-m", *step]) for step in steps])


def extension(_):
    """Check the JupyterLab extension against JupyterLab's own type declarations."""
    if shutil.which("npm") is None and not (as_root() and apt_install("npm")):
        raise TaskError("npm is not on the PATH. Install Node.js, and run this again.")
    folder = str(ROOT / "widgets")
    options = ["--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
    return run(["npm", "install", *options], cwd=folder) or run(["npm", "run", "check"], cwd=folder)


def docs(arguments):
    """Build the guide; a warning is an error."""
    target = "build/docs"
    with isolated() as env:
        code = run([PYTHON, "-m", "sphinx", "-q", "-W", "--keep-going", *arguments, "docs", target], env=env)
    if code == 0:
        say(f"built {target}/index.html")
    return code


def reference(arguments):
    """Update the generated text of the guide. With `--check`, fail if it is outdated instead."""
    with isolated() as env:
        return run([PYTHON, "docs/generate.py", *arguments], env=env)


def lab(arguments):
    """Open the notebooks in JupyterLab."""
    root = ["--allow-root"] if as_root() else []
    return run([PYTHON, "-m", "jupyter", "lab", *root, "--notebook-dir", "notebooks", *arguments], stdin=None)


def notebooks(arguments):
    """Run the notebooks afresh and save them with their outputs."""
    with isolated() as env:
        return run([PYTHON, "notebooks/execute.py", *arguments], env=env)


TASKS = {
    "demo": demo,
    "test": test,
    "lint": lint,
    "extension": extension,
    "docs": docs,
    "reference": reference,
    "lab": lab,
    "notebooks": notebooks,
    "programs": programs,
    "libraries": libraries,
}
STARTED = time.time()


def main(arguments):
    """Run one task and return its exit code."""
    if not arguments or arguments[0] in ("-h", "--help"):
        print(__doc__.strip())
        return 0 if arguments else 2
    name = arguments[0]
    if name not in TASKS:
        print(f"tasks.py: unknown task {name!r}; expected one of {', '.join(TASKS)}", file=sys.stderr)
        return 2
    try:
        check_python()
        if name in EXTRAS:
            install(EXTRAS[name])
        return TASKS[name](arguments[1:])
    except TaskError as error:
        print(f"tasks.py {name}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Install a Windows build of Python under Wine, for tests/platforms/windows/.

    python3 .ci/wine.py FOLDER [--long]
    WINDOWS_PYTHON=FOLDER/python pytest tests/platforms/windows

It needs x86-64 Linux, micromamba, uv and binutils. If Wine is missing, it also needs root on Debian.
The Python imports lakeshore from this checkout, and has its dependencies and NumPy. With --long, it also
has the packages for LONG_TESTS=1.
It sees the temporary directory as the drive T:, the checkout as R:, and no other files of this system.
Wine's server exits a few seconds after the last Windows program. FOLDER/stop ends all of them at once.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
VERSION = "3.12"
WINE = Path("/usr/lib/wine/wine64")
SERVER = Path("/usr/lib/wine/wineserver64")
FOR_LONG_TESTS = "hypothesis matplotlib nbclient pandas polars pyarrow pytest pytest-timeout scikit-learn ."
# Leave out .NET, the browser, the debugger and the drivers. NumPy needs Microsoft's own C library.
OVERRIDES = "mscoree,mshtml,winedbg.exe,winemenubuilder.exe,mountmgr.sys=;ucrtbase=n,b"


def run(*command: str | Path, **variables: str) -> None:
    """Run a command that must succeed, with additional environment variables."""
    subprocess.run(command, env=os.environ | variables, stdin=subprocess.DEVNULL, cwd=ROOT, check=True)


def install_wine() -> None:
    """Install Debian's Wine, unless it is there."""
    if WINE.exists():
        return
    apt = ("apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300")
    run(*apt, "update")
    run(*apt, "install", "--yes", "--no-install-recommends", "wine64", DEBIAN_FRONTEND="noninteractive")


def create_windows(prefix: Path) -> None:
    """Create the files and the registry of a Windows 10."""
    variables = {"WINEPREFIX": str(prefix), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": "mscoree,mshtml="}
    run(WINE, "winecfg", "-v", "win10", **variables)
    run(SERVER, "--wait", **variables)
    drives = prefix / "dosdevices"
    (drives / "z:").unlink()  # Windows would find this system's programs, such as git and ssh
    (drives / "t:").symlink_to(tempfile.gettempdir())
    (drives / "r:").symlink_to(ROOT)
    # Extensions in Rust call a function that Wine 8 has only under its older name.
    exports = prefix / "bcryptprimitives.def"
    exports.write_text("LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng=advapi32.SystemFunction036\n")
    library = prefix / "drive_c/windows/system32/bcryptprimitives.dll"
    run("ld", "-m", "i386pep", "-shared", "-e", "0", exports, "-o", library)


def install_python(home: Path, packages: list[str]) -> None:
    """Install Python and the packages in a directory."""
    channel = ("--override-channels", "--channel", "conda-forge", "--platform", "win-64")
    create = ("micromamba", "create", "--quiet", "--yes", "--prefix", home, *channel, f"python={VERSION}")
    run(*create, CONDA_OVERRIDE_WIN="10", MAMBA_ADD_PIP_AS_PYTHON_DEPENDENCY="false")
    shutil.rmtree(home / "lib", ignore_errors=True)  # Wine would confuse it with Lib
    (home / "DLLs/_wmi.pyd").unlink()  # Wine crashes in it, and `platform` can do without
    site = home / "Lib/site-packages"
    uv = shutil.which("uv") or ROOT / ".venv/bin/uv"
    target = ("--python-platform", "windows", "--python-version", VERSION, "--target", site)
    run(uv, "pip", "install", "--quiet", *target, ".", "numpy", *packages)
    for source in (ROOT / "lakeshore", ROOT / "widgets/lakeshore_widgets"):
        shutil.rmtree(site / source.name)
        (site / source.name).symlink_to(source)


def write_wrapper(wrapper: Path, prefix: Path, command: str) -> None:
    """Write a program that runs a command with Wine's settings."""
    wrapper.write_text(
        "#!/bin/sh\n"
        f"export WINEPREFIX={shlex.quote(str(prefix))} WINEDEBUG=-all WINEDLLOVERRIDES='{OVERRIDES}'\n"
        f"export WINESERVER={SERVER} WINEPATH='C:\\py' LC_ALL=C.UTF-8\n"
        f"{command}\n"
    )
    wrapper.chmod(0o755)


if __name__ == "__main__":
    folder = Path(sys.argv[1]).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    install_wine()
    create_windows(folder / "wine")
    install_python(folder / "wine/drive_c/py", FOR_LONG_TESTS.split() if "--long" in sys.argv else [])
    write_wrapper(folder / "python", folder / "wine", f'exec {WINE} C:/py/python.exe "$@"')
    write_wrapper(folder / "stop", folder / "wine", f"{SERVER} --kill; {SERVER} --wait")

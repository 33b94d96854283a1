"""Start processes in which lakeshore takes its macOS paths. `macos_system` has the rules."""

import shutil
import sys
from pathlib import Path


def variables(folder):
    """Return the environment variables for such a process and its descendants. A real Mac needs none."""
    if sys.platform == "darwin":
        return {}
    site = folder / "macos" / "site-packages"  # by this name, lakeshore knows that it is not the user's code
    site.mkdir(parents=True, exist_ok=True)
    shutil.copy(Path(__file__).with_name("macos_system.py"), site)
    (site / "sitecustomize.py").write_text("import macos_system\n")
    return {"PYTHONPATH": str(site)}

"""The tests start kernels and collect their output in one place."""

import ast
from pathlib import Path

TESTS = Path(__file__).parents[1]
WAYS_TO_A_KERNEL = {"KernelManager", "AsyncKernelManager", "BlockingKernelClient", "start_new_kernel"}
USERS = {
    "support/kernel.py",
    "support/kernel_sockets.py",  # it configures all managers, including those of nbclient
    "support/windows_python.py",  # its subclass of the driver connects to a process under Wine
    "released/cells.py",  # a user's program, which must stay as it was for a release
}


def imported_names(path):
    source = path.read_text("utf-8")
    if "jupyter_client" not in source:
        return set()
    imports = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)]
    return {alias.name for node in imports for alias in node.names}


def test_only_the_driver_starts_kernels():
    found = [path for path in TESTS.rglob("*.py") if imported_names(path) & WAYS_TO_A_KERNEL]
    assert {path.relative_to(TESTS).as_posix() for path in found} == USERS, "use support.kernel.Kernel"

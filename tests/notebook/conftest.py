"""Real kernels that a test drives cell by cell, each with a temporary default plane."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import jupyter_client
import pytest
from support.kernel import Kernel

from lakeshore import Dispatch


def pytest_configure(config: pytest.Config) -> None:
    """Ignore unclosed event loops with jupyter-client 7, which Colab uses.

    That version applies nest_asyncio to the test process, after which `asyncio.run` leaves its loop open. The
    warnings would fail whichever test is running when the loop and its socket pair are collected.
    """
    if jupyter_client.version_info < (8,):
        for message in ("unclosed event loop", r"unclosed <socket.socket fd=\d+, family=1,"):
            config.addinivalue_line("filterwarnings", f"ignore:{message}:ResourceWarning")


@pytest.fixture
def plane(home: Path) -> Iterator[Dispatch]:
    """The default plane of this test's kernels and daemons."""
    opened = Dispatch(home / "dispatch.sqlite")
    yield opened
    opened.close()


@pytest.fixture
def kernels(home: Path, tmp_path: Path) -> Iterator[Callable[[], Kernel]]:
    """Start kernels with the extension loaded."""
    started: list[Kernel] = []

    def start() -> Kernel:
        kernel = Kernel(tmp_path, home)
        started.append(kernel)
        kernel.ok("%load_ext lakeshore")
        return kernel

    yield start
    for kernel in started:
        kernel.close()


@pytest.fixture(scope="module")
def shared_kernel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kernel]:
    """One kernel with the extension loaded, for all tests of a module."""
    home = tmp_path_factory.mktemp("home")
    home.chmod(0o700)
    with Kernel(tmp_path_factory.mktemp("work"), home) as kernel:
        kernel.ok("%load_ext lakeshore")
        yield kernel


@pytest.fixture(scope="module")
def shared_plane(shared_kernel: Kernel) -> Iterator[Dispatch]:
    """The default plane of `shared_kernel`."""
    with contextlib.closing(Dispatch(shared_kernel.home / "dispatch.sqlite")) as opened:
        yield opened


def daemon_once(home: Path, cwd: Path, queue: str = "gpu") -> None:
    """Run one job in a separate process with another working directory."""
    env = {**os.environ, "LAKESHORE_HOME": str(home)}
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", queue, "--once", "--retries", "0"]
    subprocess.run(command, env=env, cwd=cwd, check=True, capture_output=True, timeout=60)

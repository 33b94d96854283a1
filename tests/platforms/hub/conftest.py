"""`hub(...)` starts a real JupyterHub on loopback. It needs the extra ``test-hub``."""

import contextlib
import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def hub():
    pytest.importorskip("jupyterhub", reason="needs the extra test-hub")
    from tests.platforms.hub.real_hub import Hub

    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for sockets
        yield lambda **options: stack.enter_context(contextlib.closing(Hub(root, **options)))

"""What a saved notebook contains if the client filters messages like VS Code's Jupyter extension.

The extension accepts messages whose parent is a cell that is still in the notebook. It drops those of any
other request, such as a completion or code that the extension runs outside the history.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable
from typing import Any

import pytest
from support.kernel import Kernel

from lakeshore import Dispatch


class VSCode:
    """A notebook. `cells` maps the request id of each cell to its displays."""

    def __init__(self, kernel: Kernel) -> None:
        self.client = kernel.client
        self.cells: dict[str, dict[str, Any]] = {}
        self.metadata: dict[str | None, Any] = {}

    def run(self, code: str) -> str:
        """Run a cell to its end; return its id."""
        cell = self.begin(code)
        self.wait_for(cell)
        return cell

    def begin(self, code: str) -> str:
        """Start a cell; return its id."""
        cell = str(self.client.execute(code, allow_stdin=True))
        self.cells[cell] = {}
        return cell

    def wait_for(self, request: str) -> None:
        """Take messages until a request is answered."""
        while True:
            message = self.take(60)
            content = message["content"]
            if message["parent_header"].get("msg_id") == request and content.get("execution_state") == "idle":
                return

    def take(self, timeout: float) -> dict[str, Any]:
        """Take a message; `queue.Empty` when there is none in time."""
        message: dict[str, Any] = self.client.get_iopub_msg(timeout=timeout)
        outputs = self.cells.get(message["parent_header"].get("msg_id", ""))
        if outputs is not None and message["msg_type"] in ("display_data", "update_display_data"):
            # Images get extra metadata. If an update changes the metadata, the cell's outputs may be lost.
            id = message["content"]["transient"].get("display_id")
            metadata = message["content"]["metadata"]
            assert self.metadata.setdefault(id, metadata) == metadata
            assert not any(mime.startswith("image/") for mime in message["content"]["data"])
            if message["msg_type"] == "display_data":
                outputs[id] = message["content"]["data"]
            for outputs in self.cells.values():
                if id in outputs:
                    outputs[id] = message["content"]["data"]
        return message

    def saved(self, cell: str) -> str:
        """Return the text that the saved notebook has for a cell."""
        return "\n".join(data.get("text/plain", "") for data in self.cells[cell].values())


def complete(notebook: VSCode) -> None:
    notebook.wait_for(notebook.client.complete("pri"))


def run_own_code(notebook: VSCode) -> None:
    notebook.wait_for(notebook.client.execute("1", store_history=False))


def delete_a_cell(notebook: VSCode) -> None:
    del notebook.cells[notebook.run("1")]


def capture(notebook: VSCode) -> None:
    notebook.begin("%%capture\nimport time\ntime.sleep(1)")


@pytest.mark.parametrize(
    ("before", "flags"),
    [(complete, ""), (complete, "--text"), (run_own_code, ""), (delete_a_cell, ""), (capture, "")],
)
def test_a_saved_notebook_has_the_final_state(
    shared_kernel: Kernel, shared_plane: Dispatch, before: Callable[[VSCode], None], flags: str
) -> None:
    notebook = VSCode(shared_kernel)
    cell = notebook.run(f"%%lakeshore submit gpu {flags}\n1")
    assert "queued" in notebook.saved(cell)
    before(notebook)
    (row,) = shared_plane.invocations(state="queued")
    shared_plane.cancel(row["id"])
    end = time.monotonic() + 60
    while "cancelled" not in notebook.saved(cell):
        assert time.monotonic() < end, notebook.saved(cell)
        try:
            notebook.take(0.2)
        except queue.Empty:
            continue


def test_a_client_that_takes_nothing_between_cells_has_it_after_the_next(
    kernels: Callable[[], Kernel], plane: Dispatch
) -> None:
    """Colab appears to be such a client."""
    notebook = VSCode(kernels())
    notebook.run(
        "import sys; sys.modules['google.colab'] = sys\nimport lakeshore.notebook.panels.live_panel as module"
    )
    notebook.run(
        "module.REPEAT_SECONDS = 0\nimport lakeshore.notebook.panels.surface as s\ns.CATCH_UP_SECONDS = 60"
    )
    cell = notebook.run("%%lakeshore submit gpu\n1")
    (row,) = plane.invocations()
    plane.cancel(row["id"])
    while "cancelled" not in str(notebook.client.get_iopub_msg(timeout=60)["content"]):
        pass
    assert "cancelled" not in notebook.saved(cell)
    notebook.run("1")
    assert "cancelled" in notebook.saved(cell)

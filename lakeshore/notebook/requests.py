"""Tell the cells that a user runs from the other code that a shell executes."""

from __future__ import annotations

from typing import Any


class Requests:
    """Recognizes the user's cells. Create it while the cell that loads the extension is running.

    Jupyter, VS Code, Colab, nbclient and papermill store each cell in the history, and none of their own
    code. nbval stores no cell, and its requests look just like those of VS Code's variable inspector. The
    cell that loads the extension shows which kind of client this is.

    See https://jupyter-client.readthedocs.io/en/stable/messaging.html#execute
    """

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._client_without_history: str | None = None
        request = current_request(self._shell)
        if is_execution(request):
            content = request["content"]
            if not content.get("silent") and not content.get("store_history", True):
                self._client_without_history = request["header"]["session"]

    def is_users_cell(self, info: Any) -> bool:
        """Return whether the code that IPython's `ExecutionInfo` describes is a cell that the user runs."""
        if info.silent:
            return False
        request = current_request(self._shell)
        if request and not is_execution(request):
            return False
        if info.store_history:
            self._client_without_history = None
            return True
        if not request or request["header"]["session"] != self._client_without_history:
            return False
        return bool(request["content"]["code"] == info.raw_cell)


def current_request(shell: Any) -> dict[str, Any]:
    """Return the message that the kernel is handling. It is empty in other kernels, such as xeus-python."""
    kernel: Any = getattr(shell, "kernel", None)
    return kernel.get_parent("shell") if hasattr(kernel, "iopub_socket") else {}


def is_execution(request: dict[str, Any]) -> bool:
    """Return whether the front end has sent code, unlike when a widget's callback runs some."""
    return request.get("msg_type") == "execute_request"

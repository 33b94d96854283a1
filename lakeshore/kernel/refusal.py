"""The kernel on Windows. Each cell shows the refusal, since front ends hide why a kernel has exited."""

from __future__ import annotations

from typing import Any, Final

from ipykernel.ipkernel import IPythonKernel
from ipykernel.kernelapp import IPKernelApp

_REASON: Final = (
    "the lakeshore kernel needs Linux or macOS. On Windows, run it in WSL. Alternatively, choose the kernel "
    "Python 3 for this notebook."
)


class _Refusing(IPythonKernel):  # type: ignore[misc]
    async def do_execute(self, *arguments: Any, **options: Any) -> dict[str, Any]:
        error = {"ename": "NotSupported", "evalue": _REASON, "traceback": [f"NotSupported: {_REASON}"]}
        self.send_response(self.iopub_socket, "error", error)
        return {"status": "error", "execution_count": self.execution_count, **error}


def main(*arguments: str) -> None:
    """Serve a front end until it shuts the kernel down."""
    IPKernelApp.launch_instance(list(arguments), kernel_class=_Refusing)
    # At exit, ipykernel closes IOPub before it joins the control thread. That thread would block for ever
    # if it were still publishing its last status.
    control = IPKernelApp.instance().control_thread
    if control.is_alive():
        control.stop()
        control.join()

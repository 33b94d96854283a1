"""The driver of all kernels in the tests: plain and durable, local and far."""

from __future__ import annotations

import ast
import os
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Self

import psutil
import zmq
from jupyter_client import KernelManager

from support.cell_result import CellResult, Message
from support.processes import let_coverage_report, wait_until_blocked
from support.waiting import wait_until

SECONDS = 240
"""How long a kernel may be silent before a test fails. The machine may be very busy."""
_FREEZE = {"frozen": "__import__('gc').freeze()"}
"""Hides what has survived a ``%reset`` from later garbage collections, which would scan all libraries."""


class Kernel:
    """A running kernel and a front end that is connected to it.

    `send` queues a cell and returns the id of its request, and `results` has what each request has shown.
    `run` and `ok` also wait. Use `client` for other requests of the protocol, such as completions.

    The kernel runs in `folder`, with the variables `env` and the LAKESHORE_HOME `home`. `spec` names its
    kernelspec, and `python` replaces the interpreter of that. Other options go to `subprocess.Popen`.

    While `reuses` is set, cells may ask questions. The front end agrees to use an earlier job unless the
    question names a difference, and declines anything else.
    """

    reuses = False

    def __init__(
        self,
        folder: Path,
        home: Path | None = None,
        *,
        spec: str = "python3",
        python: Path | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float = SECONDS,
        **options: Any,
    ) -> None:
        self.folder = folder
        self.home = home or Path(os.environ["LAKESHORE_HOME"])
        self.timeout = timeout
        self.results: dict[str, CellResult] = {}
        self.manager = KernelManager(kernel_name=spec)
        if python is not None:
            self.manager.kernel_spec.argv[0] = str(python)
        self._start(env={**os.environ, "LAKESHORE_HOME": str(self.home), **(env or {})}, **options)
        self._connect()

    def _start(self, **options: Any) -> None:
        self.manager.start_kernel(cwd=str(self.folder), **options)

    def _connect(self, **options: Any) -> None:
        self.client = self.manager.client(**options)
        self.client.start_channels()
        self.client.wait_for_ready(self.timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Cells

    def send(self, code: str, *, cell_id: str | None = None, **options: Any) -> str:
        """Queue a cell, and return the id of its request. `options` are fields of the request.

        Unless they say otherwise, the cell cannot ask questions, and its error aborts no later cell.
        """
        usual = {"silent": False, "store_history": True, "allow_stdin": self.reuses, "stop_on_error": False}
        content = {"code": code, "user_expressions": {}, **usual, **options}
        metadata = {} if cell_id is None else {"cellId": cell_id}
        request = self.client.session.msg("execute_request", content, metadata=metadata)
        self.results[request["msg_id"]] = CellResult()
        self.client.shell_channel.send(request)
        return request["msg_id"]

    def begin(self, code: str, **options: Any) -> str:
        """Like `send`, but return only once the cell is running."""
        request = self.send(code, **options)
        self.read_until(request, lambda seen: "execute_input" in [each["msg_type"] for each in seen.messages])
        return request

    def receive(self) -> Message:
        """Return the next message that the kernel publishes, and add it to the result of its cell."""
        if self.reuses:
            self._answer_until_output()
        message = self.client.get_iopub_msg(timeout=self.timeout)
        self._result_for(message).add_message(message)
        return message

    def _answer_until_output(self) -> None:
        output, stdin = self.client.iopub_channel.socket, self.client.stdin_channel.socket
        while stdin in zmq.select([output, stdin], [], [], self.timeout)[0]:
            question = self.client.get_stdin_msg(timeout=self.timeout)
            prompt = question["content"]["prompt"]
            self._result_for(question).text += prompt
            self.client.input("y" if "instead of running" in prompt and "differ now" not in prompt else "n")

    def read_until(self, request: str, condition: Callable[[CellResult], object]) -> CellResult:
        """Read output until what a cell has shown meets a condition."""
        while not condition(self.results[request]):
            self.receive()
        return self.results[request]

    def answer(self, text: str) -> dict[str, Any]:
        """Wait for a question, and answer it. Return its fields ``prompt`` and ``password``."""
        question = self.client.get_stdin_msg(timeout=self.timeout)
        self.client.input(text)
        return question["content"]

    def wait(self, request: str) -> CellResult:
        """Return the result of a queued cell, once it has ended."""
        seen = self.read_until(request, lambda seen: seen.is_idle)
        while seen.status is None:
            reply = self.client.get_shell_msg(timeout=self.timeout)
            self._result_for(reply).add_reply(reply)
        return seen

    def run(
        self,
        code: str,
        *,
        answer: str | None = None,
        then: Callable[[], object] | None = None,
        once: str | None = None,
        **options: Any,
    ) -> CellResult:
        """Run a cell to its end, and give its question the `answer`.

        Call `then` once the cell has shown the text `once`, or else once it has run the line `cells.COUNT`.
        """
        if answer is not None:
            options["allow_stdin"] = True
        request = self.send(code, **options)
        if answer is not None:
            self.results[request].text += self.answer(answer)["prompt"]
        if then is not None and once is None:
            self.wait_for("runs")
            then()
        elif then is not None:
            seen = self.read_until(request, lambda seen: once in seen.text or seen.is_idle)
            if once in seen.text:
                then()
        return self.wait(request)

    def ok(self, *cells: str) -> str | None:
        """Run cells that must not fail, and return the last one's value as text."""
        for code in cells:
            seen = self.run(code, user_expressions=_FREEZE if code.lstrip().startswith("%reset -f") else {})
            assert seen.status == "ok", f"{code}\n{seen.error}: {seen.text}"
        return seen.value

    def literal(self, *cells: str) -> Any:
        """Like `ok`, but parse the value."""
        return ast.literal_eval(self.ok(*cells))

    def value(self, expression: str) -> Any:
        """Parse the `repr` of an expression. Unlike `literal`, this bypasses IPython's display of values."""
        seen = self.run(f"print(repr({expression}))")
        assert seen.status == "ok", seen.text
        return ast.literal_eval(seen.static_text)

    def wait_for(self, name: str) -> None:
        """Wait until a cell has created a file."""
        wait_until((self.folder / name).exists, self.timeout)

    def _result_for(self, message: Message) -> CellResult:
        """Nobody keeps the result of a request that did not come from `send`."""
        return self.results.get(message["parent_header"].get("msg_id"), CellResult())

    # The process

    def process(self) -> psutil.Process:
        """Return the process that runs the cells. In a durable kernel, Jupyter has started another one."""
        return psutil.Process(int(self.run("print(__import__('os').getpid())", store_history=False).stdout))

    def interrupt(self) -> None:
        self.manager.interrupt_kernel()

    def wait_until_blocked(self) -> None:
        """Wait until the running cell of a plain kernel has reached a blocking wait."""
        wait_until_blocked(psutil.Process(self.manager.provisioner.pid))

    def signal(self, number: int) -> None:
        """Signal what Jupyter has started: SIGSTOP is a closed laptop, and SIGKILL is a closed editor."""
        os.killpg(self.manager.provisioner.pgid, number)

    def reload(self) -> None:
        """Become another page of the same Jupyter."""
        self._disconnect()
        session = self.manager.session.clone()
        session.session = uuid.uuid4().hex
        self._connect(session=session)

    def restart(self) -> None:
        self.manager.restart_kernel()
        self.client.wait_for_ready(self.timeout)

    def shut_down(self) -> int:
        """Ask the kernel to exit, give it all the time that it needs, and return its exit code."""
        process = self.manager.provisioner.process
        self.manager.shutdown_wait_time = self.timeout  # after half of this, the manager sends SIGTERM
        self.close(now=False)
        return process.wait()

    def close(self, *, now: bool = True) -> None:
        """Kill what Jupyter has started, or else end it as Jupyter's menu does. This may be repeated."""
        self._disconnect()
        if not self.manager.has_kernel:
            self.manager.cleanup_resources()  # a shutdown for a restart has kept them
            return
        if now and self.manager.kernel_name == "python3" and self.manager.is_alive():
            let_coverage_report([psutil.Process(self.manager.provisioner.pid)])
        self.manager.shutdown_kernel(now=now)

    def _disconnect(self) -> None:
        if self.client.channels_running:
            self.client.stop_channels()

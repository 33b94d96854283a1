"""Print what the calls that docs/upgrading.md compares do in the package that the first argument names."""

import importlib
import inspect
import json
import sys
from typing import Any
from unittest import mock

package = importlib.import_module(sys.argv[1])


def counts():
    yield 1
    return 7


def writes():
    package.run.write("a.txt").write_text("a")


def misspells():
    return epoch  # type: ignore[name-defined]  # noqa: F821


def report_timeout(method):
    """Return a replacement for a method that waits. It raises the timeout at once."""
    default = inspect.signature(method).parameters["timeout"].default

    def replacement(*_, timeout=default):
        raise TimeoutError(timeout)

    return replacement


def outcome(code: str) -> Any:
    """Run statements on a new plane. Return the value of the last one, or the name of their exception."""
    plane = package.Dispatch(":memory:")
    q = package.SyncQueue("gpu", dispatch=plane)

    def finished(function):
        job = q.submit(package.thunk(function))
        while package.run_worker(q, once=True):
            pass
        return job

    def remote(function):
        """Return the timeout with which ``remote`` waits for a result, or else the values that it yields."""
        with (
            mock.patch.object(package.SyncQueue, "result", report_timeout(package.SyncQueue.result)),
            mock.patch.object(package.Dispatch, "result", report_timeout(package.Dispatch.result)),
        ):
            try:
                values = package.udf(queue="gpu")(function).remote(_dispatch=plane)
            except TimeoutError as error:
                return f"timeout={error}"
        package.run_worker(q, once=True)
        return list(values)

    names = {name: getattr(package, name) for name in package.__all__}
    names |= {**globals(), **locals(), "topic": q.topic("metrics"), "signature": inspect.signature}
    statements, _, last = code.rpartition("; ")
    try:
        exec(statements, names)
        return eval(last, names)
    except Exception as error:  # noqa: BLE001 - the exception is the outcome
        return type(error).__name__


print(json.dumps([outcome(code) for code in json.load(sys.stdin)]))

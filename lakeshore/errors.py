"""The exceptions that lakeshore raises.

::

    LakeshoreError
    ├── DispatchError (RuntimeError)          the plane rejected a call or could not complete it
    │   ├── ClaimLost                         the caller no longer holds the claim
    │   ├── UnknownInvocation                 no job has this id
    │   ├── InvocationFailed                  the job failed
    │   ├── InvocationCancelled               the job was cancelled
    │   ├── PlaneUnavailable                  the plane is unreachable, locked, full or not a lakeshore store
    │   │   └── StoreMoved                    the store was moved to another location
    │   ├── ContentError                      a job's large data is missing or corrupt
    │   └── NotSupported                      the control plane or the platform lacks the feature
    ├── TransportError                        a function cannot be sent to the worker
    │   ├── NotImportable                     the function cannot be imported
    │   ├── PickleRefused                     the worker does not accept pickled functions
    │   ├── RuntimeMismatch                   the function was pickled by an incompatible interpreter
    │   ├── StaleSource                       the module's source has changed since submission
    │   ├── VariableGone                      a variable exists only in a worker's process, or no longer
    │   ├── VariableTooLarge                  a variable does not fit in the notebook's memory
    │   └── CaptureError                      the function captured an object that cannot be serialized
    │       └── CaptureTooLarge               the captured objects exceed the size limit
    ├── WireError
    │   ├── CodecError (ValueError)           a codec cannot be registered
    │   ├── PackError (TypeError)             a value cannot be serialized exactly
    │   └── UnpackError (ValueError)          the bytes are corrupt or in an unknown format
    ├── KeyContractError (ValueError)         a file key is invalid, leaves the root, or was not returned
    ├── InputRefused                          a job asked for interactive input
    └── WaitTimeout (TimeoutError)            a wait timed out
    JobCancelled (BaseException)              raised inside a job function to stop it
    Detached (KeyboardInterrupt)              Ctrl-C interrupted a wait, but the job continues

Each `LakeshoreError` has a stable `code`, which is sent over HTTP. A subclass that is added after a release
keeps the code of its base class. Error messages never contain a token.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Final

__all__ = [
    "CaptureError",
    "CaptureTooLarge",
    "ClaimLost",
    "CodecError",
    "ContentError",
    "Detached",
    "DispatchError",
    "InputRefused",
    "InvocationCancelled",
    "InvocationFailed",
    "JobCancelled",
    "KeyContractError",
    "LakeshoreError",
    "NotImportable",
    "NotSupported",
    "PackError",
    "PickleRefused",
    "PlaneUnavailable",
    "RuntimeMismatch",
    "StaleSource",
    "StoreMoved",
    "TransportError",
    "UnknownInvocation",
    "UnpackError",
    "VariableGone",
    "VariableTooLarge",
    "WaitTimeout",
    "WireError",
]


ARGUMENTS: Final = {"base_url": "base_url", "insecure": "insecure=True", "pass_token": "pass token="}
"""The Python spelling of the arguments that an error's `subject` and `fix` can mention."""
OPTIONS: Final = {
    "base_url": "--url (or LAKESHORE_URL)",
    "insecure": "--insecure",
    "pass_token": "use --token-file FILE",
    "token": "--token-file (or LAKESHORE_CLIENT_TOKEN)",
}
"""The command-line spelling of the same arguments."""


class LakeshoreError(Exception):
    """The base class of all lakeshore errors.

    Parameters
    ----------
    *args : object
        The error message.
    subject : str, optional
        The method or argument that the message is about, such as ``"get"`` or ``"base_url"``.
    fix : str, optional
        How to fix the problem. The placeholders ``{pass_token}`` and ``{insecure}`` are replaced with the
        Python argument or the command-line option, depending on where the error is displayed.

    Attributes
    ----------
    subject, fix : str
        The values passed to the constructor. ``str(error)`` includes both, with Python argument names.
    """

    code: ClassVar[str] = "error"
    subject: str = ""
    fix: str = ""
    _problem: str = ""

    def __init__(self, *args: object, subject: str = "", fix: str = "") -> None:
        if subject or fix:
            self.subject, self.fix, self._problem = subject, fix, str(args[0])
            start = f"{subject}: " if subject else ""
            args = (f"{start}{self._problem}{self._fix_with(ARGUMENTS)}",)
        super().__init__(*args)

    def for_command_line(self) -> str:
        """Return the message with command-line options instead of Python arguments and method names."""
        if not self._problem:
            return str(self)
        start = f"{OPTIONS[self.subject]}: " if self.subject in OPTIONS else ""
        return f"{start}{self._problem}{self._fix_with(OPTIONS)}"

    def _fix_with(self, names: Mapping[str, str]) -> str:
        fix = self.fix
        for name, spelled in names.items():
            fix = fix.replace(f"{{{name}}}", spelled)
        return f" {fix}" if fix else ""


class DispatchError(LakeshoreError, RuntimeError):
    """The plane rejected a call or could not complete it.

    Attributes
    ----------
    too_large : bool
        Whether the request exceeded the control plane's size limit.
    """

    code = "dispatch"
    too_large: bool = False


class ClaimLost(DispatchError):
    """The caller does not hold the job's claim: another worker has the job, or the job was cancelled."""

    code = "claim_lost"


class UnknownInvocation(DispatchError):
    """No job with this id exists in the namespace."""

    code = "unknown_invocation"


def job_not_found(id: str, action: str = "") -> UnknownInvocation:
    """Return the error for an unknown job id. The message starts with `action`, if there is one."""
    start = f"{action}: " if action else ""
    return UnknownInvocation(
        f"{start}job {id!r} not found. Check the id, and check that you are using the store or control plane "
        "that the job was submitted to."
    )


class InvocationFailed(DispatchError):
    """The job failed.

    Attributes
    ----------
    type : str
        The class name of the exception that the job raised. The exception itself is not reconstructed.
    message : str
        The message of that exception.
    traceback : str or None
        The formatted traceback, without lakeshore's own frames.
    id : str or None
        The id of the job.
    """

    code = "invocation_failed"

    def __init__(
        self, message: str = "", *, type: str = "Error", traceback: str | None = None, id: str | None = None
    ) -> None:
        self.type, self.message, self.traceback, self.id = type, message, traceback, id
        head = f"job {id!r} failed: " if id else ""
        text = (traceback or "").rstrip()
        # A traceback without frames would only repeat the message.
        has_frames = len(text.removesuffix(f"{type}: {message}").split()) > 1
        tail = f"\n\n{text}" if has_frames else ""
        super().__init__(f"{head}{type}: {message}{tail}" if message else f"{head}{type}{tail}")

    @classmethod
    def from_row(cls, row: Mapping[str, Any]) -> InvocationFailed:
        """Create the error from the row of a failed job.

        Parameters
        ----------
        row : dict
            A row as returned by `Plane.get`. Its `error` has the form ``"Type: message"``.
        """
        text = row["error"] or "Error"
        kind, sep, message = text.partition(": ")
        if not (sep and kind.replace(".", "_").isidentifier()):
            kind, message = ("Error", text) if not text.isidentifier() else (text, "")
        return cls(message, type=kind, traceback=row.get("traceback"), id=row["id"])


class InvocationCancelled(DispatchError):
    """The job was cancelled, so it has no result."""

    code = "invocation_cancelled"


class PlaneUnavailable(DispatchError):
    """The plane is unreachable, locked, full or read-only, or its file is not a lakeshore store."""

    code = "plane_unavailable"


class StoreMoved(PlaneUnavailable):
    """The store was moved permanently by ``lakeshore migrate``. The message includes the new location."""


GO_ON_THERE: Final = "Go on there."
"""The last sentence of the note stored in a moved store. Released versions write and match this text."""


def store_closed(message: str, *, subject: str = "") -> PlaneUnavailable:
    """Return the error for a store that ``lakeshore migrate`` has closed.

    Parameters
    ----------
    message : str
        The error message. It ends with the store's note, which says that the store was moved or is still
        being filled.
    subject : str, optional
        See `LakeshoreError`.
    """
    kind = StoreMoved if message.endswith(GO_ON_THERE) else PlaneUnavailable
    return kind(message, subject=subject)


class ContentError(DispatchError):
    """Large data that a job or a result refers to is missing from the store or is corrupt."""

    code = "content"


class NotSupported(DispatchError):
    """The control plane is too old for this method, or the platform lacks the feature."""

    code = "not_supported"


class TransportError(LakeshoreError):
    """A function cannot be sent to the worker, or is not allowed to run there."""

    code = "transport"


class NotImportable(TransportError):
    """A function that was sent by reference cannot be imported in this process."""

    code = "not_importable"


class PickleRefused(TransportError):
    """The worker does not run pickled functions. See the worker's `allow_pickled` option."""

    code = "pickle_refused"


class RuntimeMismatch(TransportError):
    """A function was pickled by a Python interpreter that is incompatible with this one."""

    code = "runtime_mismatch"


class StaleSource(TransportError):
    """The source of a function that was sent by reference differs from the source at submission."""

    code = "stale_source"


class VariableGone(TransportError, NameError):
    """A variable exists only in a worker's process, or existed only in one that has ended."""

    code = "variable_gone"


class VariableTooLarge(TransportError, MemoryError):
    """A variable that has stayed with a worker does not fit in the notebook's memory."""

    code = "variable_too_large"


class CaptureError(TransportError):
    """A function that is sent by value captured an object that cannot be serialized."""

    code = "capture"


class CaptureTooLarge(CaptureError):
    """The objects that a function captured exceed the configured limit. `size_bytes` is their size."""

    size_bytes = 0


class WireError(LakeshoreError):
    """A value cannot be serialized to the wire format, or bytes cannot be deserialized from it."""

    code = "wire"


class CodecError(WireError, ValueError):
    """A codec cannot be registered: its code is reserved or in use, or its functions are not callable."""

    code = "codec"


class PackError(WireError, TypeError):
    """A value cannot be serialized exactly. The message includes the path to the offending part.

    Attributes
    ----------
    no_codec : bool
        Whether the cause is that no codec exists for the value's type.
    too_large : bool
        Whether the cause is that the value exceeds the size limit.
    """

    code = "pack"
    no_codec: bool = False
    too_large: bool = False


class UnpackError(WireError, ValueError):
    """The bytes are truncated, corrupt, from a newer version, or not in the wire format."""

    code = "unpack"


class KeyContractError(LakeshoreError, ValueError):
    """A file key or prefix is invalid or leads outside the root, or a written key was not returned."""

    code = "key_contract"


class InputRefused(LakeshoreError):
    """A job function called `input` or `getpass`. Jobs cannot read interactive input."""

    code = "input_refused"


class WaitTimeout(LakeshoreError, TimeoutError):
    """A wait timed out. The job or topic is not affected, so you can wait again."""

    code = "wait_timeout"


class JobCancelled(BaseException):
    """Raised inside a job function if the job was cancelled, timed out or was given to another worker.

    It derives from `BaseException`, so that ``except Exception`` in the job function does not catch it.
    """


class Detached(KeyboardInterrupt):
    """Ctrl-C interrupted a wait. The job continues, unless the message says that it was cancelled.

    It derives from `KeyboardInterrupt`, so that a script or a notebook's Run All stops. A notebook displays
    it as a single line.

    Attributes
    ----------
    command : str
        The command that cancels a job: ``"lakeshore cancel"``, or ``"%lakeshore cancel"`` while the notebook
        extension is loaded.
    """

    command: ClassVar[str] = "lakeshore cancel"

    @classmethod
    def of(cls, *ids: str) -> Detached:
        """Create an exception which says that these jobs continue, and how to cancel them."""
        shown = " ".join(ids[:8]) + (" …" if len(ids) > 8 else "")
        jobs, them = ("the job is", "it") if len(ids) == 1 else (f"{len(ids)} jobs are", "them")
        return cls(f"detached: {jobs} still queued or running. To cancel {them}: {cls.command} {shown}")

    def _render_traceback_(self) -> list[str]:
        return [str(self)]

"""What the processes of a kernel send to each other and store. A new field needs a default."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypedDict

import msgpack

from lakeshore.kernel.messages import Message

ORDERS: Final = "orders"
"""The channel of the messages that are meant for the keeper itself."""
NOTES: Final = "notes"
"""The channel of the journal's entries that only a reopened page needs. They are sent only in `Recalled`."""
PING_SECONDS: Final = 2.0
PIECE_BYTES: Final = 2 << 20


class Reset(NamedTuple):
    """The dock has found or lost a keeper. It ignores the relay until that sends a `Hello` for this round."""

    round: int
    folder: str


class Hello(NamedTuple):
    """The relay wants the output after `cursor`, or only new output if that is None.

    `variables` is the text of its `KernelVariables`. This packet is never stored.
    """

    round: int
    cursor: int | None
    variables: str = ""

    def __repr__(self) -> str:
        return f"<hello after {self.cursor}>"  # without the credentials


class Ping(NamedTuple):
    """The relay is awake, and wants a `Status`."""


class Request(NamedTuple):
    """A message from the front end.

    Attributes
    ----------
    number : int
        Increases in the order in which messages reach any relay of the kernel.
    is_cell : bool
        Whether it runs the user's code, in which case it outlives the kernel's process.
    behind : int
        The number of the oldest cell that had no reply when the message arrived. If a cell from there on
        fails, this one is aborted, however long it took to reach the host.
    serial : int
        Increases in the order of sending, so that a repeated request is recognized.
    generation : int
        Increases when the user restarts the kernel, which thus works while the host is unreachable.
    """

    message: Message
    number: int = 0
    is_cell: bool = False
    behind: int = 0
    serial: int = 0
    generation: int = 0


class Output(NamedTuple):
    """A message from the kernel. It `is_late` if it comes from the journal."""

    message: Message
    seq: int
    is_late: bool = False


class Saving(TypedDict):
    """The last save of a kernel. See `Save` and `Survey`. `failure` says why there is no newer one."""

    saved_at: float | None
    missing: dict[str, str]
    n_unsaved: int
    lacks_running_cell: bool
    failure: str | None


class Status(NamedTuple):
    """The state of the host's side, after all output so far.

    Attributes
    ----------
    received : int
        The serial of the last request that need not be sent again.
    cursor : int
        The seq of the last output.
    open : list of str or None
        The ids of the requests that will still be answered, or None if no keeper is running.
    n_cells : int
        The number of cells that are running or queued.
    saving : Saving or None
        The last save.
    version : str
        The keeper's version of lakeshore. It is empty without a keeper, and for one of 0.6 or earlier.
    """

    received: int
    cursor: int
    open: list[str] | None
    n_cells: int
    saving: Saving | None = None
    version: str = ""


class Recall(NamedTuple):
    """A page wants what it has missed. The answer is complete up to the live output that follows it.

    Attributes
    ----------
    shown : dict or None
        The seq up to which the page has each run's output. None asks only how the runs have ended.
    breaks : list of int
        The seqs after which the page may need to divide printed text.
    is_exact : bool
        Whether only the runs in `shown` are wanted, even if the kernel has been restarted since.
    """

    generation: int
    shown: dict[str, int] | None = None
    breaks: Sequence[int] = ()
    is_exact: bool = False


class Recalled(NamedTuple):
    """A piece of the answer to a `Recall`. The last piece is the one without outputs.

    Attributes
    ----------
    unanswered : list of Request
        The cells that are running or queued.
    live_from : int or None
        The seq at which the present process has started, if there is one. Earlier widgets are dead.
    """

    outputs: list[Output]
    unanswered: Sequence[Request] = ()
    live_from: int | None = None


class Refusal(NamedTuple):
    """The dock could not store a request."""

    serial: int
    reason: str


class Question(NamedTuple):
    """The kernel's process needs something from the relay's machine."""

    id: int
    data: bytes


class Answer(NamedTuple):
    """The answer to a `Question`."""

    id: int
    data: bytes | None


class Dial(NamedTuple):
    """A new connection is not the relay's line, but is meant for a port on the keeper's machine."""

    port: int


class Chunk(NamedTuple):
    """Bytes that follow a `Dial`. An empty chunk ends one direction, which asyncio's TLS cannot do."""

    data: bytes


class Start(NamedTuple):
    """How the kernel's process should start. `saves` is a directory, which may not exist yet.

    `repeated` has the number and the code of an interrupted cell that would have to start again.
    A start `is_watched` if the previous one has failed. See `lakeshore.kernel.process.main`.
    """

    saves: str
    restores: bool
    execution_count: int
    repeated: tuple[int, str] | None = None
    has_crashed: bool = False
    is_trial: bool = False
    is_watched: bool = False


class Ending(NamedTuple):
    """Whether the next process gets the variables of this one, and whether the user has asked for its end."""

    keeps_variables: bool
    is_requested: bool


class Plan(NamedTuple):
    """What the kernel's process should do with a cell. It `is_last` if only undos are queued behind it."""

    number: int
    is_aborted: bool
    resumes: bool
    was_queued: bool = False
    is_last: bool = False


Packet = (
    Reset
    | Hello
    | Ping
    | Request
    | Output
    | Status
    | Refusal
    | Question
    | Answer
    | Recall
    | Recalled
    | Dial
    | Chunk
)
_KINDS: Final = {kind.__name__: kind for kind in Packet.__args__}
_TEXT: Final = {"unicode_errors": "surrogatepass"}


def divided(outputs: Iterable[Output]) -> Iterator[list[Output]]:
    """Divide outputs into pieces that are small enough not to hold up an event loop."""
    piece = []
    size_bytes = 0
    for output in outputs:
        piece.append(output)
        size_bytes += output.message.size_bytes
        if size_bytes > PIECE_BYTES:
            yield piece
            piece = []
            size_bytes = 0
    if piece:
        yield piece


def packed(value: object) -> bytes:
    """Serialize plain data and messages. A named tuple becomes a list."""
    return bytes(msgpack.packb(value, default=_pack_message, **_TEXT))


def _pack_message(message: Message) -> Any:
    return msgpack.ExtType(1, msgpack.packb([message.channel, message.parts]))


def unpacker(file: Any = None) -> Any:
    """Return an unpacker for a sequence of the results of `packed`."""
    return msgpack.Unpacker(
        file, max_buffer_size=0, ext_hook=lambda _, data: Message(*msgpack.unpackb(data)), **_TEXT
    )


def send(writer: asyncio.StreamWriter, packet: Packet) -> None:
    """Queue a packet, unless the connection is closed."""
    if not writer.is_closing():
        writer.write(packed([type(packet).__name__, *packet]))


async def values(reader: asyncio.StreamReader, on_data: Callable[[], object] = bool) -> AsyncIterator[Any]:
    """Yield the values of a connection until it ends or breaks. `on_data` is called for each read."""
    pending = unpacker()
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 20):
            on_data()
            pending.feed(data)
            for value in pending:
                yield value


async def receive(
    reader: asyncio.StreamReader, on_data: Callable[[], object] = bool
) -> AsyncIterator[Packet]:
    """Yield the packets of a connection, without the kinds and fields that a later release has added."""
    async for name, *fields in values(reader, on_data):
        if name in _KINDS:
            kind = _KINDS[name]
            yield kind(*fields[: len(kind._fields)])

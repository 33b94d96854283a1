"""Network distance for tests: a TCP proxy, and a wrapper for the ProxyCommand of ssh.

python slow_link.py ROUND_TRIP_SECONDS COMMAND...
"""

import contextlib
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from functools import partial
from urllib.parse import urlsplit

PART_BYTES = 65536


def _start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _carry(read, write, close, seconds):
    """Pass on each part, and then the end, `seconds` after it was read."""
    parts = queue.SimpleQueue()

    def take():
        with contextlib.suppress(OSError):
            while data := read(PART_BYTES):
                parts.put((time.monotonic() + seconds, data))
        parts.put(None)

    _start(take)
    with contextlib.suppress(OSError):
        for due_at, data in iter(parts.get, None):
            time.sleep(max(0, due_at - time.monotonic()))
            write(data)
        close()


def _carry_socket(source, target, seconds):
    _carry(source.recv, target.sendall, partial(target.shutdown, socket.SHUT_WR), seconds)


@contextlib.contextmanager
def distant(url, round_trip):
    """Yield a URL that leads to a local server, with this many seconds for each round trip."""

    def relay(near):
        address = ("127.0.0.1", urlsplit(url).port)
        with near, contextlib.suppress(OSError), socket.create_connection(address) as far:
            back = _start(_carry_socket, far, near, round_trip / 2)
            _carry_socket(near, far, round_trip / 2)
            back.join()

    def accept():
        with contextlib.suppress(OSError):
            while True:
                _start(relay, listener.accept()[0])

    with socket.create_server(("127.0.0.1", 0)) as listener:
        _start(accept)
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # ends the blocked `accept`


def _carry_pipe(source, target, seconds):
    def write(data):
        target.write(data)
        target.flush()

    _carry(partial(os.read, source.fileno()), write, target.close, seconds)


if __name__ == "__main__":
    one_way = float(sys.argv[1]) / 2
    process = subprocess.Popen(sys.argv[2:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    _start(_carry_pipe, sys.stdin, process.stdin, one_way)
    _carry_pipe(process.stdout, sys.stdout.buffer, one_way)

"""Locks that are not left locked by an asynchronous exception, such as Ctrl-C or a job's cancellation."""

import sys
from threading import Lock, RLock

__all__ = ["Lock", "RLock"]

if sys.version_info[:2] == (3, 14):
    from functools import partial

    class _Lock:
        """A `threading` lock with an `__enter__` that is safe against asynchronous exceptions.

        Python 3.14 can raise such an exception after ``with lock:`` has acquired the lock, but before it has
        entered the block that would release it (python/cpython#148874).
        """

        __slots__ = ("__exit__", "acquire", "locked", "release")

        def __init__(self, make):
            lock = make()
            self.acquire, self.release, self.locked = lock.acquire, lock.release, lock.locked
            self.__exit__ = lock.__exit__

        def __enter__(self):
            for _ in iter(self.acquire, None):  # unlike a call, a loop step is not followed by a signal check
                return

    Lock, RLock = partial(_Lock, Lock), partial(_Lock, RLock)

"""Locks and exceptions that another thread raises."""

import ctypes
import threading

import pytest

from lakeshore.base import locks

raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc


class Stop(BaseException):
    pass


@pytest.mark.parametrize("make", [locks.Lock, locks.RLock])
def test_an_exception_while_a_thread_waits_for_a_lock_leaves_it_unlocked(make):
    for _ in range(50):
        lock, began, stopped = make(), threading.Event(), []

        def work(lock=lock, began=began, stopped=stopped):
            try:
                began.set()
                with lock:
                    began.clear()
            except Stop:
                stopped.append(True)

        thread = threading.Thread(target=work)
        with lock:
            thread.start()
            assert began.wait(60)
            raise_in(ctypes.c_ulong(thread.ident), ctypes.py_object(Stop))
        thread.join(60)
        assert stopped
        assert lock.acquire(timeout=60)
        lock.release()

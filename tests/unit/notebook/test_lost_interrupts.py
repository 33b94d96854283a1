"""An interrupt ends a magic even if it arrives while a finalizer runs."""

import signal
import sys
import time

import pytest

from lakeshore.notebook.interrupts import repeating_lost_interrupts


class Interrupted:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)


def test_an_interrupt_in_a_finalizer_ends_the_next_wait():
    hook = sys.unraisablehook
    with pytest.raises(KeyboardInterrupt), repeating_lost_interrupts():  # noqa: PT012 - either line may raise
        Interrupted()
        time.sleep(60)
    assert sys.unraisablehook is hook

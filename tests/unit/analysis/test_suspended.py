"""A generator that is rebuilt from its frame behaves like the original, wherever it was suspended."""

import contextlib
import copy
import gc
import sys
import weakref

import pytest

from lakeshore.analysis import suspended

EVENTS = []


class Block:
    def __enter__(self):
        EVENTS.append("enter")

    def __exit__(self, kind, error, traceback):
        EVENTS.append(("exit", kind))


def loops(count, *more, step=1, **named):
    EVENTS.append("start")
    for outer in range(count):
        if outer == 1:
            late = outer
        for inner in "ab":
            EVENTS.append(inner)
            yield outer * step, inner, more, named
    del outer
    yield late


def blocks():
    try:
        with Block(), contextlib.suppress(KeyError):
            for n in [1, 2]:
                yield -n
            raise KeyError
        yield "after"
    finally:
        EVENTS.append("finally")


def handles():
    for n in range(2):
        try:
            raise ValueError(n)
        except ValueError:
            yield "handling"
            yield repr(sys.exception())
        yield repr(sys.exception())


def delegates():
    yield from [1, 2]
    yield from range(2)
    return "result"


def nests():
    for row in [(1, 2), "aé", b"b", range(2), {"key": 0}]:
        for item in row:
            try:
                with Block():
                    yield item
                    yield from (item, item)
                    if item == "key":
                        return "early"
            finally:
                EVENTS.append(item)


def returns_from_a_loop():
    for n in [1, 2]:
        try:
            for m in (3, 4):
                return n + m
        finally:
            with contextlib.suppress(GeneratorExit):
                yield "leaving"


def shares(total):
    def add():
        nonlocal total
        total += 1

    while total < 3:
        add()
        yield total


def receives():
    total = 0
    while total < 3:
        total += (yield total) or 1


def expression(factor=2):
    return (n * m * factor for n in range(3) for m in (1, 2) if n != 1)


class Pairs(list):
    def __iter__(self):
        for _ in range(2):
            yield from super().__iter__()
        del self
        yield sorted(locals())


def long():
    """Return a generator whose jumps, slots and constants need more than one byte."""
    lines = [f"        v{n} = {n}.5" for n in range(300)]
    source = ["def long():", "    try:", *lines, "        yield v1", "        yield v299"]
    names = {"EVENTS": EVENTS}
    exec("\n".join([*source, "    finally:", "        EVENTS.append(v298)"]), names)
    return names["long"]()


def rebuilt(generator):
    frame = suspended.read(generator)
    new = suspended.blank(frame.position, frame.function.__globals__)
    suspended.fill(new, frame.values())
    return new


def finish(generator, ending):
    try:
        if ending == "close":
            return generator.close()
        if ending == "throw":
            return generator.throw(KeyError())
        while True:
            EVENTS.append(copy.copy(next(generator)))
    except (StopIteration, KeyError) as error:
        return repr(error)


@pytest.mark.parametrize("ending", ["exhaust", "close", "throw"])
@pytest.mark.parametrize(
    "make",
    [
        lambda: loops(3, 4, step=2, x=5),
        blocks,
        handles,
        delegates,
        nests,
        returns_from_a_loop,
        lambda: shares(0),
        receives,
        expression,
        lambda: iter(Pairs([1, 2])),
        long,
    ],
)
def test_a_continuation_yields_and_does_the_same_from_every_position(make, ending):
    def run(taken, rebuild):
        versions = [make()]  # they stay alive, so that only the last one runs its `finally` blocks
        EVENTS.clear()
        for _ in range(taken):
            versions.append(rebuild(versions[-1]))
            next(versions[-1])
        versions.append(rebuild(versions[-1]))
        versions.append(rebuild(versions[-1]))
        result = finish(versions[-1], ending)
        return result, list(EVENTS)

    for taken in range(len(list(make())) + 1):
        assert run(taken, rebuilt) == run(taken, lambda generator: generator)


def test_a_continuation_reports_the_lines_of_the_original_and_can_be_traced():
    original = blocks()
    next(original)
    lines = []

    def trace(frame, event, argument):
        if frame.f_code.co_name == "blocks":
            lines.append(frame.f_lineno)
        return trace

    before = sys.gettrace()
    frame = suspended.read(original)
    new = suspended.blank(frame.position, globals())
    values = frame.values()
    sys.settrace(trace)
    try:
        suspended.fill(new, values)
    finally:
        sys.settrace(before)
    assert new.gi_frame.f_lineno == original.gi_frame.f_lineno == lines[-1]


def test_neither_reading_nor_rebuilding_keeps_old_values_alive():
    def blocks_in_turn():
        while True:
            block = Block()
            yield weakref.ref(block)

    original = blocks_in_turn()
    first = next(original)
    new = rebuilt(original)
    next(original)
    next(new)
    gc.collect()
    assert first() is None


def test_a_yield_within_a_call_and_a_running_generator_are_refused():
    def calls():
        with contextlib.suppress(KeyError):
            raise KeyError
        print((yield))

    def reads_itself():
        yield suspended.read(running)

    within_call = calls()
    next(within_call)
    with pytest.raises(suspended.Unreadable):
        suspended.read(within_call)
    running = reads_itself()
    with pytest.raises(suspended.Unreadable):
        next(running)

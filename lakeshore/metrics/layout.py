"""What the numbers in a printed line mean."""

from __future__ import annotations

from typing import Final, NamedTuple

FIRST_NUMBER: Final = "first number"
"""The axis of lines that have nothing but numbers."""


class Pair(NamedTuple):
    """A named number in a template.

    Attributes
    ----------
    at : int
        The position among the line's numbers.
    is_sure : bool
        Whether one value is enough to show that this is a metric. Otherwise it must also change.
    needs_decimals : bool
        Whether an integer is no evidence of a metric, as in ``Error: 404`` or ``Files: 3``.
    context : str
        For a name such as ``time``, the data or the first metric of its line. It becomes a part of the key
        if the name also appears in another context.
    """

    key: str
    at: int
    is_sure: bool = True
    needs_decimals: bool = False
    context: str = ""


class Layout(NamedTuple):
    """The meaning of the numbers in a template. A counter is given by its position, or -1 if it is absent.

    Attributes
    ----------
    axis : str
        What `step` counts.
    next_line : str
        ``"source"`` if the next line may quote source code, and ``"best"`` if it repeats the best values.
    label : str
        The words before the numbers, such as the name of a model.
    heading : str or None
        If the line is only a heading such as ``Validation:``, its `split_in`.
    settings : tuple of Pair
        The settings before the counters and the scores, as in ``lr=0.1 epoch 3 loss=0.4``.
    headers : tuple
        The result of `headers_in`.
    is_doubtful : bool
        Whether the line has a counter but no score, so that it may list settings.
    form : str
        The result of `form_of`, which tells the lines of one `print` from those of another.
    """

    pairs: tuple[Pair, ...] = ()
    epoch: int = -1
    epochs: int = -1
    step: int = -1
    steps: int = -1
    axis: str = ""
    next_line: str = ""
    label: str = ""
    heading: str | None = None
    settings: tuple[Pair, ...] = ()
    headers: tuple[tuple[str, ...], ...] = ()
    is_doubtful: bool = False
    form: str = ""


NOTHING: Final = Layout()


def position(template: str, index: int) -> int:
    """Return the position among a line's numbers of the one at an index of its template, or -1 for -1."""
    return -1 if index < 0 else template.count("\0", 0, index)

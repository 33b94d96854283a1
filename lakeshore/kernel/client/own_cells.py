"""The cells that the relay runs itself."""


def command_in(code: str) -> None:
    """Return the command in a cell."""


class OwnCells:
    """Runs the commands."""

    def __init__(self, *parts: object) -> None:
        self._parts = parts

"""`AddressError`, in a module of its own, so that reading an ssh address does not load the HTTP client."""

from lakeshore.errors import DispatchError


class AddressError(DispatchError, ValueError):
    """An address or a token is invalid or unsafe to use."""

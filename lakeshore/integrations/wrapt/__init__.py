"""The proxies with which wrapt decorates functions have no pickle."""

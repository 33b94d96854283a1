"""A token can be named by a prefix of its id."""

import itertools

import pytest

from lakeshore import Dispatch, DispatchError
from lakeshore.server.tokens import PREFIX, Tokens, digest


def secrets_with_similar_ids():
    """Return two secrets whose ids start with the same four characters."""
    seen = {}
    for number in itertools.count():
        secret = f"{PREFIX}{number:032}"
        earlier = seen.setdefault(digest(secret)[:4], secret)
        if earlier != secret:
            break
    return earlier, secret


def test_an_ambiguous_prefix_revokes_no_token():
    with Dispatch(":memory:") as plane:
        tokens = Tokens(plane)
        first, second = (tokens.declare(each, ns="lab", role="worker") for each in secrets_with_similar_ids())
        with pytest.raises(DispatchError, match=first.id[:4]):
            tokens.revoke(first.id[:4])
        assert [token.live for token in tokens.list()] == [True, True]
        tokens.revoke(first.id)
        assert [token.id for token in tokens.list() if token.live] == [second.id]

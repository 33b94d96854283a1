"""The tokens in ``server.sqlite.gz``, which the first release has created, keep their roles."""

import contextlib
import gzip

import pytest
from released.releases import PINNED

from lakeshore import Dispatch, DispatchError, HttpDispatch
from lakeshore.server import create_app
from lakeshore.server.run import background

TOKENS = {
    "admin": "lsk__u8qjJZpFVPKaDUyHmznVpsNRtUsuGJ4EGQeGKG1Tdk",
    "producer": "lsk_w_bgsvZ0scRYlg85LYfkuIfsBaZ-NGVHUQY-k2CMo4c",
    "worker": "lsk_rg3gJ1gpexeWGl9R29NMtqdf5yftzx3c-G4Mtpf5MXA",
}


def test_released_tokens_keep_their_roles(tmp_path):
    path = tmp_path / "server.sqlite"
    path.write_bytes(gzip.decompress((PINNED / "server.sqlite.gz").read_bytes()))
    with Dispatch(path) as store, background(create_app(store)) as url, contextlib.ExitStack() as stack:
        admin, producer, worker, unknown = (
            stack.enter_context(contextlib.closing(HttpDispatch(url, token=token)))
            for token in (*TOKENS.values(), "lsk_unknown")
        )
        for id, client in (("a", admin), ("b", producer)):
            client.submit("gpu", b"e", id=id)
        with pytest.raises(DispatchError, match="403"):
            producer.claim("gpu", "w")
        with pytest.raises(DispatchError, match="403"):
            worker.submit("gpu", b"e", id="c")
        with pytest.raises(DispatchError, match="401"):
            unknown.queues()
        assert [each.claim("gpu", "w").id for each in (worker, admin)] == ["a", "b"]

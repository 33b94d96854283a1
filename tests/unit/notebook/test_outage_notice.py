"""A submit says that it waits for the control plane."""

import socket
from contextlib import ExitStack, closing

import pytest

from lakeshore import HttpDispatch
from lakeshore.errors import PlaneUnavailable
from lakeshore.magics import extension
from lakeshore.planes import outage_notice
from lakeshore.server import Options, create_app
from lakeshore.server.run import background


@pytest.fixture
def reserved():
    """A bound socket that refuses connections."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock


def test_a_submit_announces_an_outage_once_and_then_goes_on(nb, reserved, monkeypatch):
    host, port = reserved.getsockname()
    url = f"http://{host}:{port}"
    say = extension.say
    with ExitStack() as stack:

        def say_and_start_the_server(lines):
            say(lines)
            reserved.close()
            stack.enter_context(background(create_app(nb.plane, Options(auth=False)), port=port))

        monkeypatch.setattr(extension, "say", say_and_start_the_server)
        nb("def f(x):\n    return x")
        out = nb.run(f"%%lakeshore submit gpu -q --plane {url}\njob = f(1)").out
    assert out.count(f"the control plane at {url} is not responding; retrying") == 1
    assert [row["id"] for row in nb.plane.invocations("gpu")] == [nb.names["job"]]


def test_a_long_outage_is_announced_once_and_only_within_the_block(reserved, monkeypatch):
    monkeypatch.setattr(outage_notice, "QUIET_SECONDS", 0.0)
    messages = []
    with closing(HttpDispatch("http://{}:{}".format(*reserved.getsockname()), timeout=0.5)) as plane:
        with outage_notice.announcing_outages(lambda _: pytest.fail("the block has ended")):
            pass
        with pytest.raises(PlaneUnavailable):
            plane.get("0")
        with outage_notice.announcing_outages(messages.append), pytest.raises(PlaneUnavailable):
            plane.get("0")
    assert len(messages) == 1

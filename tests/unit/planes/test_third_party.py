"""Third-party planes keep working, whether they subclass `Plane`, `BasePlane` or nothing."""

import pytest

from lakeshore import Dispatch, NotSupported, Plane, SyncQueue
from lakeshore.planes.base import BasePlane, capabilities
from lakeshore.planes.limits import Limits

METHODS = [name for name in vars(Plane) if not name.startswith("_") and name != "trusted"]
PRIVATE_METHODS = sorted(name for name in BasePlane.__abstractmethods__ if name.startswith("_"))


@pytest.fixture
def store():
    with Dispatch() as store:
        yield store


def forwarding(store, names, *bases):
    """Return a class whose methods of these names are those of `store`."""
    methods = {name: staticmethod(getattr(store, name)) for name in names}
    return type("ThirdParty", bases, {**methods, "trusted": True, "__module__": __name__})


def test_a_subclass_inherits_validation_and_implements_the_private_methods(store):
    class Counting(forwarding(store, [*PRIVATE_METHODS, "close"], BasePlane)):
        submits = 0

        def submit(self, *args, **kwargs):
            self.submits += 1
            return super().submit(*args, **kwargs)

    plane = Counting()
    assert isinstance(plane, Plane)
    with pytest.raises(ValueError, match="^id: .*'a b'"):
        plane.submit("q", b"e", id="a b")
    assert plane.submit("q", b"e", id="a") == "a"
    plane.ack(plane.claim("q", "w").id, "w", result=b"r")
    assert (plane.result("a"), plane.submits) == (b"r", 2)


@pytest.mark.parametrize("bases", [(), (Plane,)], ids=["structural", "subclass"])
def test_a_plane_with_only_the_public_methods_gets_the_default_capabilities(store, bases):
    plane = forwarding(store, METHODS, *bases)()
    plane._read_needs = "an unrelated private attribute"
    job = SyncQueue("q", dispatch=plane).submit({"x": 1})
    wrapped = capabilities(plane)
    assert capabilities(wrapped) is wrapped
    assert (wrapped.remote, wrapped.is_own(job), wrapped.has_jobs_for("w", "q")) == (None, True, True)
    assert list(wrapped.newest({job: None}, {}, most=2).rows) == [job]
    with pytest.raises(NotSupported, match=r"\bneeds\b"):
        wrapped.needs(job)
    assert wrapped.withdraw(job)
    assert not hasattr(wrapped, "no_such_method")


@pytest.mark.parametrize("bases", [(), (BasePlane,)], ids=["structural", "subclass"])
def test_default_capabilities_use_the_public_methods_that_a_plane_has(store, bases):
    names = [*METHODS, *PRIVATE_METHODS, "limits", "set_limits"]
    plane = capabilities(forwarding(store, names, *bases)())
    plane.set_limits("q", Limits(running=2))
    plane.change_limits("q", {"paused": True})
    assert store.limits() == {"q": Limits(running=2, paused=True)}

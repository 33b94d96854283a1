"""The values that a pickled function captures: their size, warnings, and values that cannot be sent."""

import traceback
import warnings

import pytest

from lakeshore import CaptureError, Dispatch, SyncQueue, thunk
from lakeshore.functions.capture import LargeCaptureWarning
from lakeshore.functions.transport import capture_report, describe


def test_a_lock_in_such_a_module_is_named(module):
    m = module("ls_locked", "import threading\nclass Box: pass\nbox = Box()\nbox.lock = threading.Lock()\n")
    with pytest.raises(CaptureError, match=r"'m'.*'m\.box\.lock'.*_thread\.lock"):
        describe(lambda: m.box)


class WithoutContent(Dispatch):
    content_store = None


def test_a_large_capture_warns_and_names_the_largest_variable():
    numpy = pytest.importorskip("numpy")
    lookup_table, small = numpy.zeros(400_000), list(range(100))

    def helper():
        return lookup_table, small

    with pytest.warns(
        LargeCaptureWarning, match=r"job\(\).* 3\.1 MiB .*'lookup_table' \(numpy\.ndarray, 3\.1 MiB\)"
    ):
        describe(job_over(helper))
    with Dispatch(":memory:") as plane:
        SyncQueue("gpu", dispatch=plane).submit(thunk(job_over(helper)))  # it is stored once: no warning
    with WithoutContent(":memory:") as plane, pytest.warns(LargeCaptureWarning) as caught:
        SyncQueue("gpu", dispatch=plane).submit_many([thunk(job_over(helper))])
    assert caught[0].filename == __file__
    with pytest.raises(CaptureError, match=r"limit.* 2\.0 MiB.*'lookup_table'"):
        thunk(job_over(helper)).with_options(capture_limit=2 << 20).__envelope__(id="job")
    report = capture_report(job_over(helper))
    assert [row[0] for row in report] == ["lookup_table", "small"]
    assert report[0][1:] == ("numpy.ndarray", report[0][2])
    assert report[0][2] > 3_200_000 > 1000 > report[1][2] > 100


def job_over(helper):
    def job():
        return helper()

    return job


def test_a_small_capture_does_not_warn():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        describe(lambda: "x")


def test_the_refusal_of_a_recursive_object_has_a_short_traceback():
    class Proxy:
        def __init__(self, target):
            self.target = target

        def __getattr__(self, name):
            return getattr(self.target, name)  # without end while it is loaded, since `target` is not set yet

    proxy = Proxy([1])
    with pytest.raises(CaptureError, match="'proxy'.*Proxy.*RecursionError") as caught:
        describe(lambda: proxy)
    assert len("".join(traceback.format_exception(caught.value)).splitlines()) < 60


SHIPPED = """
def later():
    global counted
    counted = 1
class Model:
    def fit(self): return kwargz
def job(): {}
"""


@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("\n  for n in range(9):\n    if n > 5: logger.info(n)", "logger"),
        ("return [pandaz.DataFrame() for _ in range(3)]", "pandaz"),
        ("return (lambda: nope)()", "nope"),
        ("return Model().fit()", "kwargz"),
        ("return job", None),
        ("return later(), counted", None),
        ("\n  try: return unicode\n  except NameError: return str", None),
        ("exec('x = 1', globals()); return x", None),
        ("\n  class A:\n    size = 3\n    twice = 2 * size\n  return A", None),
        ("\n  def inner(x: 'Nowhere') -> 'Nowhere': return x\n  return inner(1)", None),
        ("return __name__, __file__, display, print", None),
    ],
)
def test_a_name_that_is_undefined_is_warned_of_at_submit(body, name):
    """Else it shows only when its line runs, perhaps after hours."""
    space = {"__name__": "__main__", "__file__": "x.py", "display": print}
    exec(SHIPPED.format(body), space)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        describe(space["job"])
    assert [str(warning.message).split("'")[1] for warning in caught] == ([name] if name else [])

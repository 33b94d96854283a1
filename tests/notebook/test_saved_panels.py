"""The kernel's side of renewing a saved panel. tests/browser/test_renewal.py has the page's side."""

import contextlib

import pytest
from support.kernel import Kernel

from lakeshore import Dispatch, SyncQueue, wire
from lakeshore.notebook.panels.busy_kernel import COMM
from lakeshore.notebook.panels.displays import Subject
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

pytestmark = pytest.mark.slow

SETTLE = """
import threading
for thread in threading.enumerate():
    if thread.name == 'lakeshore-renewal':
        thread.join()
"""


def running_job(plane):
    id = str(SyncQueue("manual", dispatch=plane).submit({}))
    plane.claim("manual", "w", lease=600)
    plane.journal_extend(id, wire.value_frames({"loss": 0.625}))
    return id


def ask(kernel, **panels):
    content = {"comm_id": COMM, "data": {"method": "ask", "panels": panels}}
    kernel.client.shell_channel.send(kernel.client.session.msg("comm_msg", content))


def news(kernel, *cells):
    """Run cells, wait for the renewals, and return what the kernel has told the pages."""
    requests = [kernel.send(code) for code in (*cells, SETTLE)]
    told = []
    while not kernel.results[requests[-1]].is_idle:
        content = kernel.receive()["content"]
        if content.get("comm_id") == COMM:
            told.append(content["data"])
    assert [kernel.wait(request).status for request in requests] == ["ok"] * len(requests)
    return told


def text_of(panel):
    return "\n".join(output["data"]["text/plain"] for output in panel["outputs"])


def test_only_the_planes_that_the_user_has_chosen_are_read(tmp_path):
    home = tmp_path / "unused"
    with contextlib.ExitStack() as stack:
        served = stack.enter_context(contextlib.closing(Dispatch(":memory:")))
        named = stack.enter_context(contextlib.closing(Dispatch(tmp_path / "named.sqlite")))
        url = stack.enter_context(background(create_app(served, Options(auth=False))))
        kernel = stack.enter_context(Kernel(tmp_path, home))
        on_server, in_file = running_job(served), running_job(named)
        wanted = {"a": {"jobs": on_server, "url": url}, "b": {"jobs": in_file, "plane": "named.sqlite"}}
        assert news(kernel, "%load_ext lakeshore") == [{"method": "invite"}]

        ask(kernel, **wanted, c=None, d={"jobs": "no such/topic"})
        assert news(kernel) == []
        assert not (home / "dispatch.sqlite").exists()

        assert news(kernel, f"%env LAKESHORE_URL={url}") == [{"method": "invite"}]
        ask(kernel, **wanted)
        (panel,) = news(kernel)
        assert panel["panel"] == "a" and "0.625" in text_of(panel)
        assert kernel.value("__import__('lakeshore.planes.default').planes.default.chosen_plane()") is None

        assert news(kernel, "%%lakeshore submit idle --quiet --plane named.sqlite\nprint()") == [
            {"method": "invite"}
        ]
        ask(kernel, **wanted)
        again, other = news(kernel)
        assert again["outputs"][0] == panel["outputs"][0], "a second widget was opened"
        assert in_file in text_of(other)


def test_a_panel_is_renewed_after_the_extension_is_reloaded(shared_kernel, shared_plane):
    kernel = shared_kernel
    id = running_job(shared_plane)
    seen = kernel.run(f"%lakeshore stream {id} --text")
    mark = seen.outputs[0][1]["metadata"]["lakeshore"]
    assert "was running" in seen.text

    assert news(kernel, "%reload_ext lakeshore") == [{"method": "invite"}]
    shared_plane.ack(id, "w", frame=wire.end_frame(0))
    ask(kernel, **{mark["panel"]: mark["subject"]})
    (panel,) = news(kernel)
    (output,) = panel["outputs"]
    assert output["metadata"] == {"lakeshore": mark}
    assert list(output["data"]) == ["text/plain"] and "succeeded" in text_of(panel)


def test_a_sweep_keeps_its_saved_table_if_a_job_has_been_deleted(shared_kernel, shared_plane):
    kept, deleted = running_job(shared_plane), running_job(shared_plane)
    shared_plane.cancel(deleted)
    shared_plane.delete([deleted])
    ask(shared_kernel, sweep={"jobs": f"{kept} {deleted}"}, single={"jobs": kept})
    assert [panel["panel"] for panel in news(shared_kernel)] == ["single"]


def test_the_metadata_has_the_options_of_a_panel():
    subject = Subject(("A", "B"), "train", 4, "best", text=True)
    assert Subject.read(subject.written()) == subject
    assert Subject(("A",)).written() == {"jobs": "A"}


@pytest.mark.parametrize(
    "fields",
    [None, {}, {"jobs": " "}, {"jobs": ["A"]}, {"jobs": "A", "rank": "x"}, {"jobs": "A", "since": -2}],
)
def test_malformed_metadata_is_ignored(fields):
    assert Subject.read(fields) is None

"""The web page of a lab: what runs on each GPU, whose jobs wait, and which buttons a member gets."""

import contextlib
import time

import pytest
from support.team import Lab
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

axe = pytest.importorskip("axe_playwright_python.sync_playwright")
pytestmark = pytest.mark.browser
TRAINING = """%%lakeshore submit gpu -q --key baseline --env HF_TOKEN
import time
def train(lr):
    yield {"progress": 0.45, "loss": 0.25}
    time.sleep(900)
jobs = [train(n / 100) for n in range(1, 31)]"""


@pytest.fixture
def lab(tmp_path, home, monkeypatch):
    with contextlib.closing(Lab(tmp_path, monkeypatch)) as made:
        made.serve()
        yield made


@pytest.fixture
def page(browser):
    with browser.new_context(viewport={"width": 1400, "height": 1000}, bypass_csp=True) as context:
        context.set_default_timeout(120_000)
        yield context.new_page()


def enter(page, lab, name):
    page.goto(lab.url)
    page.locator("#token").fill(lab.token(name))
    page.keyboard.press("Enter")
    page.locator("#gpus").wait_for()


def test_the_page_of_a_lab(page, lab, tmp_path):
    def evaluate(split):
        from lakeshore import run

        run.progress(3, 12)
        time.sleep(900)

    notebook = lab.notebook("alice")
    sweep = notebook.literal("os.environ['HF_TOKEN'] = 'hf_private'", TRAINING, "list(map(str, jobs))")
    bob = lab.queue("bob")
    own = bob.submit_many([thunk(evaluate, "test") for _ in range(2)])
    for name in ("alice", "bob"):
        lab.queue(name).schedule(thunk(abs, 1), cron="0 3 29 2 *", name="leap")
    (lab.root / "full2").touch()
    lab.workers("--gpus", "0,1,2")

    enter(page, lab, "alice")
    rows = page.locator("#gpus tbody tr")
    rows.filter(has_text="alice").filter(has_text="45%").filter(has_text="0.25").wait_for()
    page.locator("#leave").click()
    enter(page, lab, "bob")
    assert "0.25" not in rows.filter(has_text="alice").inner_text()
    notebook.ok("%lakeshore share jobs")
    rows.filter(has_text="alice").filter(has_text="45%").filter(has_text="0.25").wait_for()
    rows.filter(has_text="bob").filter(has_text="3 of 12").wait_for()
    rows.filter(has_text="GPU 2").filter(has_text="another program").wait_for()
    assert page.locator("caption").all_inner_texts()[:2] == ["GPUs", "Owners"]
    counts = "alice gpu 29 1 bob (you) gpu 1 1".split()
    wait_until(lambda: page.locator("#owners tbody").inner_text().split() == counts)
    assert page.locator("#queues button").count() == 0
    assert [row.locator("button").count() for row in page.locator("#schedules tbody tr").all()] == [0, 3]
    for scheme, width in (("light", 400), ("dark", 1400), ("light", 1400)):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 1300})
        page.screenshot(path=tmp_path / f"overview-{scheme}-{width}.png")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    page.locator("#pause").click()

    def is_accessible():
        results = axe.Axe().run(page)
        if results.violations_count:
            print(results.generate_report())  # pytest shows it if the wait fails
        return not results.violations_count

    wait_until(is_accessible, 120)  # a refresh may be under way

    page.locator("#own-jobs").click()
    assert page.locator("#owner").input_value() == "bob"
    assert page.locator("#jobs tbody tr").count() == 2
    page.screenshot(path=tmp_path / "own-jobs.png")
    page.goto(f"{lab.url}/?sweep={sweep[0]}")
    page.locator(f"#runs #j-{sweep[1]}").wait_for()
    page.goto(f"{lab.url}/?owner=bob&find={sweep[0]}")
    page.get_by_text("No jobs match").wait_for()

    page.goto(f"{lab.url}/?job={sweep[-1]}")
    assert "jobs are ahead" in page.locator("#why").inner_text()
    assert page.locator("main button").count() == 0
    assert "train" in page.content() and "hf_private" not in page.content()
    page.screenshot(path=tmp_path / "job-of-another-member.png")
    page.goto(f"{lab.url}/?job={own[1]}")
    page.on("dialog", lambda dialog: dialog.accept())
    page.locator("#cancel").click()
    assert "bob" in page.locator("#cancelled-by").inner_text()

    page.locator("#leave").click()
    enter(page, lab, "admin")
    assert page.locator("#queues button").count() == 1
    assert page.locator("#schedules button").count() == 6


def test_a_single_user_sees_neither_owners_nor_gpus(page, tmp_path):
    with Dispatch(":memory:") as plane, background(create_app(plane, Options(auth=False))) as url:
        q = SyncQueue("default", dispatch=plane)
        first = q.submit(thunk(abs, "<b>"))
        plane.claim("default", "w", lease=600)
        page.goto(url)
        assert page.locator("caption").all_text_contents()[:3] == ["Queues", "Workers", "Newest jobs"]
        q.submit_many([thunk(abs, n) for n in range(20)])  # they displace the running job from the newest
        assert "<b>" in page.locator(f"#running-{first}").text_content()
        assert "owner" not in page.locator("main").inner_text().lower()
        page.screenshot(path=tmp_path / "single-user.png")
        page.goto("about:blank")

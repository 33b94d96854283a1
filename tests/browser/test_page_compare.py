"""The web page in a browser: selecting and comparing jobs, and downloading a job's file."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect
from support.team import Lab

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run, run_worker, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens

pytestmark = pytest.mark.browser

EVIL = "<img src=x onerror=alert(1)>"


def fit(lr: float, name: str) -> Iterator[dict[str, float]]:
    for epoch in range(3):
        yield {"epoch": epoch, "loss": lr / (epoch + 1), name: epoch}
    run.write("model.txt").write_text(f"lr={lr}")
    return "model.txt"


def test_jobs_are_selected_compared_and_their_files_downloaded(
    browser: Any, home: Path, tmp_path: Path
) -> None:
    with (
        Dispatch(":memory:") as plane,
        background(create_app(plane, Options())) as url,
        closing(
            HttpDispatch(url, token=(token := Tokens(plane).create(ns=EVERYWHERE, role="admin")[0]))
        ) as client,
        browser.new_context() as context,
    ):
        queue = SyncQueue("gpu", dispatch=client)
        ids = [queue.submit(thunk(fit, lr, EVIL).with_options(transport="pickle")) for lr in (0.3, 0.1, 0.2)]
        while run_worker(queue, once=True, allow_pickled=True, root=tmp_path):
            pass
        assert [queue.result(id, timeout=0) for id in ids] == ["model.txt"] * 3
        context.set_default_timeout(90_000)
        page, faults = context.new_page(), []
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("dialog", lambda dialog: (faults.append(dialog.message), dialog.accept()))
        page.goto(url)
        page.locator("#token").fill(token)
        page.keyboard.press("Enter")
        page.get_by_role("button", name="Pause updates").click()  # a refresh could swallow a click
        page.locator(f"#pick-{ids[0]}").check()
        expect(page.locator("#compare")).to_be_disabled()
        page.get_by_role("link", name="Jobs", exact=True).click()
        page.locator("#find").wait_for()
        expect(page.locator(f"#pick-{ids[0]}")).to_be_checked()
        page.locator(f"#pick-{ids[1]}").check()
        page.locator("#compare").click()

        rows = page.locator("#runs tbody tr")
        expect(rows.locator("td:nth-child(3)")).to_have_text(["0.1", "0.3"])
        page.locator("#runs [aria-sort=ascending] a").click()
        expect(rows.locator("td:nth-child(3)")).to_have_text(["0.3", "0.1"])
        metric = page.get_by_role("navigation", name="Metric").get_by_role("link", name=EVIL)
        metric.press("Enter")
        expect(page.locator("#plot .lk-legend")).to_have_text(EVIL)
        expect(metric).to_be_focused()
        page.locator("#key-1").click()
        expect(page.locator("#key-1")).to_have_class("key show")

        page.locator(f"#j-{ids[1]}").click()
        expect(page.locator("#curves .lk-legend").last).to_contain_text(EVIL)
        page.locator("section[aria-label=Result]").wait_for()  # it moves the content below it
        with page.expect_download() as download:
            page.get_by_role("button", name="Download model.txt").press("Enter")
        assert Path(download.value.path()).read_text() == "lr=0.1"
        assert faults == []


def test_a_file_is_downloaded_from_its_pack(browser: Any, tmp_path: Path, monkeypatch: Any) -> None:
    def write() -> str:
        for n in range(20):
            Path(f"{n:02}.txt").write_text(f"file {n:02}")
        return "done"

    with closing(Lab(tmp_path, monkeypatch)) as lab, browser.new_context() as context:
        lab.serve()
        lab.workers()
        monkeypatch.chdir(lab.home("a"))
        job = lab.queue("a").submit(thunk(write))
        lab.queue("a").result(job, timeout=120)
        context.set_default_timeout(90_000)
        page = context.new_page()
        page.goto(lab.url)
        page.locator("#token").fill(lab.token("a"))
        page.keyboard.press("Enter")
        page.locator(f"#j-{job}").click()
        page.locator("section[aria-label=Result]").wait_for()
        for n in (10, 15):
            with page.expect_download() as download:
                page.get_by_role("button", name=f"Download {n}.txt").press("Enter")
            assert Path(download.value.path()).read_text() == f"file {n}"

"""The web page opened from a notebook: its link works once, and the saved notebook does not hold it."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from conftest import Front

pytestmark = [pytest.mark.browser, pytest.mark.slow]


def test_a_notebook_opens_the_page_by_a_link_that_is_not_saved(front: Front) -> None:
    front.execute(
        "from lakeshore.planes.default import set_default_plane\nset_default_plane(plane)\nsubmit()"
    )
    output = front.cell("%load_ext lakeshore\n%lakeshore open")
    link = output.locator("a").first
    address = link.get_attribute("href")
    assert re.fullmatch(r"http://127\.0\.0\.1:\d+/#enter=[\w-]{43}", address)
    saved = json.dumps(front.save())
    assert address.partition("/#")[0] in saved
    assert "enter=" not in saved
    with front.page.context.expect_page() as opened:
        link.click()
    page = opened.value
    page.locator("#queue-1", has_text="gpu").wait_for()
    assert page.url == address.partition("#")[0]
    assert page.evaluate("[window.opener, document.referrer]") == [None, ""]
    page.reload()
    page.locator("#queue-1").wait_for()
    with front.page.context.expect_page() as opened:
        link.click()
    opened.value.locator("#status", has_text="lakeshore open").wait_for()
    again = front.cell("%lakeshore open").locator("a").first.get_attribute("href")
    assert again != address
    assert again.partition("#")[0] == address.partition("#")[0]
    front.execute("from lakeshore.notebook import open_page\nopen_page.LINK_SECONDS = 0.1")
    output = front.cell("%lakeshore open")
    output.get_by_text("the web page is at").wait_for()
    assert output.locator("a[href*=enter]").count() == 0
    front.execute("set_default_plane(None)")

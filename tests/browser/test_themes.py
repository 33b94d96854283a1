"""Outputs and widgets are readable in a page that imitates the dark theme of VS Code."""

import pytest

from lakeshore.notebook.render.status_line import block_html, line_html
from lakeshore.states import State
from tests.browser.conftest import Front, wait_for_text
from tests.browser.test_untrusted import CONTRAST, records

pytestmark = [pytest.mark.browser, pytest.mark.slow]

VS_CODE = """<style>
.jp-OutputArea { --vscode-foreground: #ccc; --vscode-editor-background: #1f1f1f; background: #1f1f1f }
.jp-OutputArea .jp-RenderedHTML, .jp-RenderedHTML table { color: #ccc }
.jp-OutputArea-output:has(.jupyter-widgets) { background: white }
</style>"""
"""The ``--jp-*`` variables keep their light values, and widgets are on white."""
UNREADABLE = f"""selector => [...document.querySelectorAll(selector)]
    .filter(each => each.checkVisibility())
    .filter(each => [...each.childNodes].some(node => node.nodeType === 3 && /\\w/.test(node.data)))
    .filter(each => ({CONTRAST})(each) < 3)
    .map(each => each.outerHTML)"""


def test_all_text_stands_out_from_its_background(front: Front) -> None:
    line = block_html(line_html(State.FAILED, "failed on gpubox", ["a warning"]))
    html = VS_CODE + line + "".join(records())
    front.execute(f"from IPython.display import HTML; saved = HTML({html!r})")
    wait_for_text(front.cell("saved"), "a warning")
    front.cell("id = train(30, hold=20)").locator(".lakeshore-view .lk-plot").first.wait_for()
    worker = front.cell("%load_ext lakeshore\n%lakeshore worker start idle")
    front.execute("%lakeshore worker stop idle")
    wait_for_text(worker, "worker for 'idle'")
    # The background of code is translucent, which `CONTRAST` cannot judge.
    assert front.page.evaluate(UNREADABLE, ":is(.lakeshore-view, .jp-RenderedHTML) :not(code)") == []

"""Rich output as the text that a shell prints."""

import pytest

from lakeshore.kernel.text.widgets import text_of_bundle

SPANS = """<style>td {color: red}</style><table><caption>Scores</caption>
<tr><th>&nbsp;<th colspan=2>a &lt; b<tr><th rowspan=2>x<td>1<td>2<tr><td>3<br>0<td>4</table>"""


@pytest.mark.parametrize(
    ("plain", "html", "text"),
    [
        ("<__main__.Report at 0x7f>", SPANS, "Scores\n   a < b\nx      1  2\n     3 0  4"),
        ("<__main__.Report at 0x7f>", "<h1>A</h1><pre>b\n  c</pre>", "A\nb\n  c"),
        ("<__main__.Map at 0x7f>", "<script>draw()</script>", "<__main__.Map at 0x7f>"),
        ("<IPython.core.display.HTML object>", "<table><td>1", "1"),
        ("", "<pre></pre>", ""),
        ("its own text", SPANS, "its own text"),
    ],
)
def test_html_stands_in_for_a_text_that_only_names_the_object(plain, html, text):
    assert text_of_bundle({"text/plain": plain, "text/html": html}) == text

"""Where the status line of a long cell is added."""

import pytest

from lakeshore.kernel.process import output_area

SHOW = None


def text(text, name="stdout"):
    return "stream", {"name": name, "text": text}


def capture(id):
    return "comm_msg", {"comm_id": "out", "data": {"state": {"msg_id": id}}}


def clear(wait):
    return "clear_output", {"wait": wait}


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([text("a\n"), SHOW, text("b"), SHOW], "a\n<display_data>b<update_display_data>"),
        ([text("a"), SHOW, text("b\n"), text("c")], "ab\n<display_data>c"),
        ([text("\r1%", "stderr"), SHOW, text("\r2%", "stderr")], "\r1%\r  \r<display_data>\r2%"),
        ([SHOW, clear(True), SHOW, text("a\n"), SHOW], "<display_data>a\n<display_data>"),
        ([capture("cell"), SHOW, text("a\n"), capture(""), SHOW], "a\n<display_data>"),
        ([SHOW, capture("cell"), clear(False), capture(""), SHOW], "<display_data><update_display_data>"),
    ],
)
def test_the_display_divides_no_line_and_enters_no_widget(monkeypatch, steps, expected):
    monkeypatch.setattr(output_area, "LONG_SECONDS", 0.0)
    sent = []
    area = output_area.OutputArea(lambda kind, content: sent.append(content.get("text", f"<{kind}>")))
    for step in steps:
        if step is SHOW:
            area.show({})
        else:
            area.before(*step)
            sent.append(step[1].get("text", ""))
    assert "".join(sent) == expected

"""The copy of a cell's outputs that a reopened page gets."""

from lakeshore.cell_jobs.client import status
from lakeshore.cell_jobs.client.status import Transcript


def shown(record):
    return [output.get("text") or output["data"]["text/plain"] for output in record.outputs()]


def test_text_is_joined_and_bars_and_displays_keep_their_last_version():
    record = Transcript()
    record.add({"display": {"text/plain": "old"}, "id": "best"})
    for text in ("one", " line\r\n", *(f"\r{n}%" for n in range(101)), "\r", "\n"):
        record.add({"stream": "stdout", "text": text})
    record.add({"stream": "stderr", "text": "warning\n"})
    record.add({"display": {"text/plain": "new"}, "id": "best", "update": True})
    record.add({"display": {}, "clear": True})
    assert shown(record) == ["new", "one line\r\n100%\r\n", "warning\n"]


def test_the_oldest_outputs_are_dropped(monkeypatch):
    monkeypatch.setattr(status, "MOST_BYTES", 1000)
    record = Transcript()
    for n in range(100):
        record.add({"stream": "stdout", "text": f"line {n}\n"})
    assert record.is_cut and record.size_bytes <= 1000
    assert shown(record)[0].endswith("line 98\nline 99\n") and "line 0\n" not in shown(record)[0]

"""Arguments, titles and errors are shown without credentials, and otherwise as they are."""

import pytest

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.base.credentials import masked_text
from lakeshore.notebook.render.values import call_shown
from lakeshore.wire import Envelope
from lakeshore.worker.outcome import failed

KEY = "q7Zp2Lx9Vb4Nw8Rt1Ky6Hd3F"


class Login:
    def __repr__(self):
        return f"Login(password={KEY!r})"


def label(first, password=None, **options):
    return first


def shown(*args, **kwargs):
    with Dispatch(":memory:") as plane:
        call = thunk(label, *args, **kwargs).with_options(transport="pickle")
        data = plane.envelope(SyncQueue("gpu", dispatch=plane).submit(call))
    envelope = Envelope.from_bytes(data)
    return [call_shown(data), envelope.arguments_text(), repr(envelope.arguments())]


@pytest.mark.parametrize(
    "options",
    [
        {"api_key": KEY},
        {"x": KEY.encode()},
        {"config": {"db": {"password": "q7Zp"}}},
        {"headers": [("Authorization", f"Bearer {KEY}")]},
        {"url": f"http://a/?key={KEY}"},
        {"login": Login()},
        {"word": "q7Zp-short"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_an_argument_is_masked(options, monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "q7Zp-short")
    for text in shown(0.125, **options):
        assert "0.125" in text and "q7Zp" not in text


def test_labels_stay():
    assert shown(1, session="sub-01", auth="basic")[1] == "(1, session='sub-01', auth='basic')"


def test_the_name_of_a_parameter_counts_and_other_values_stay():
    assert shown("bert-base", "swordfish", config={"lr": 0.1, "token": KEY})[1] == (
        "('bert-base', '***', config={'lr': 0.1, 'token': '***'})"
    )


@pytest.mark.parametrize(
    "text",
    [
        f"403 for url: https://a/v1?alt=json&key={KEY}",
        "cannot reach postgresql://me:q7Zp@db/x",
        "bad request: {'password': 'q7Zp'}",
        f"Authorization: Bearer {KEY}",
        "the login q7Zp-short was rejected",
    ],
)
def test_an_error_is_masked(text, monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "q7Zp-short")
    failure = failed(OSError(text))
    assert all("***" in each and "q7Zp" not in each for each in (failure.message, failure.traceback))


@pytest.mark.parametrize(
    "text",
    [
        "    login(token=args.token, key=len, password=password)",
        'get(url + "?token="+os.environ["HF_TOKEN"], "&key="+key)',
        "KeyError: 'encoder.layers.0.weight'",
        "job 01JB8Z3K9XQ7V2M4N6P8R0T2W4 lacks sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b",
        "unknown sort_key='label', pad_token='<pad>'",
    ],
)
def test_code_and_ids_stay(text):
    assert masked_text(text) == text

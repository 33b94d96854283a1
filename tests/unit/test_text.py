"""Durations, sizes and times as text."""

import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lakeshore.base import text


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        ("90", 90),
        (" 1.5h ", 5400),
        ("30d", 2_592_000),
        ("2 w", 1_209_600),
        ("0", 0),
        ("5m", 300),
        ("7s", 7),
        ("90 min", 5400),
        ("1h30m", 5400),
        ("1 h 30 min", 5400),
        ("1h30", 5400),
        ("2m05", 125),
        ("1H", 3600),
        ("1H30M", 5400),
        ("2 days", 172_800),
        ("1 day, 2 hours and 3 minutes", 93_780),
        ("500\u00a0ms", 0.5),
        ("01:30:00", 5400),
        ("100:00:00.5", 360_000.5),
        ("2-01:00:00", 176_400),
        ("1 day, 0:00:01", 86_401),
        ("PT5M", 300),
        ("P1DT1.5H", 91_800),
        ("P2W", 1_209_600),
    ],
)
def test_durations_are_read(written, seconds):
    assert text.parse_duration(written) == seconds


@pytest.mark.parametrize(
    "written",
    [
        "",
        "soon",
        "-1",
        "1y",
        "1 2",
        "1e3",
        "d",
        "nan",
        "-5 min",
        "1h -5m",
        "1:30",
        "1:60:00",
        "P5M",
        "P",
        "PT",
        "1,5h",
        "30m 1h",
        "1h 2h",
        "1h30s5",
        "5 moons",
        "9" * 400,
    ],
)
def test_what_is_not_a_duration_is_refused(written):
    with pytest.raises(ValueError, match=f"^{re.escape(repr(written))}.*duration"):
        text.parse_duration(written)


@pytest.mark.parametrize("written", ["1M", "2 months", "1 y", "1 Year"])
def test_months_and_years_are_refused_since_they_vary(written):
    with pytest.raises(ValueError, match=f"^'{written}'.*fixed length"):
        text.parse_duration(written)


@pytest.mark.parametrize("seconds", [0.4, 12, 250, 11_100, 777_600])
def test_durations_are_read_as_they_are_written(seconds):
    assert text.parse_duration(text.precise_duration(seconds)) == seconds
    assert text.parse_duration(text.exact_duration(seconds)) == seconds


def test_two_numbers_with_a_colon_are_ambiguous():
    with pytest.raises(ValueError, match="^'1:30'.*'1h30m' or '1m30s'"):
        text.parse_duration("1:30")


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("today", "2026-05-04"),
        ("Yesterday", "2026-05-03"),
        ("yesterday 9:30", "2026-05-03 09:30"),
        ("now", "2026-05-04 12:00"),
        ("2 days ago", "2026-05-02 12:00"),
        ("an hour ago", "2026-05-04 11:00"),
        ("01:30:00 ago", "2026-05-04 10:30"),
    ],
)
def test_moments_are_read(monkeypatch, written, meant):
    now = text.parse_moment("2026-05-04 12:00")
    monkeypatch.setattr(time, "time", lambda: now)
    assert text.parse_moment(written) == text.parse_moment(meant)


@pytest.mark.parametrize("written", ["04.05.2026", "09:00:00", "2 ago", "ago", "today noon", "1M ago"])
def test_an_ambiguous_moment_is_refused(written):
    with pytest.raises(ValueError, match=f"^'{written}'.*time"):
        text.parse_moment(written)


@pytest.mark.parametrize("written", ["30", " 1.5", "5."])
def test_an_age_needs_its_unit(written):
    with pytest.raises(ValueError, match=rf"^'{written}'.*unit.* {written.strip()}d\b"):
        text.parse_age(written)
    assert text.parse_age(f"{written} d") > 86400
    assert text.parse_age("0") == 0


@pytest.mark.parametrize(
    ("written", "n_bytes"),
    [
        ("4096", 4096),
        ("64M", 2**26),
        ("10 KiB", 10240),
        ("1gb", 2**30),
        ("7B", 7),
        ("10 GB", 10 * 2**30),
        ("10G", 10 * 2**30),
        ("512 MiB", 2**29),
        ("1.5M", 3 * 2**19),
        ("2 TB", 2**41),
        ("100 bytes", 100),
    ],
)
def test_sizes_are_read(written, n_bytes):
    assert text.parse_size(written) == n_bytes


@pytest.mark.parametrize("written", ["", "0", "0M", "-1", "-10 GB", "0.1", "1,5 GB", "1P", "many", "1" * 13])
def test_what_is_not_a_size_is_refused(written):
    with pytest.raises(ValueError, match=f"^'{written}'.*size"):
        text.parse_size(written)


@pytest.mark.parametrize(
    ("written", "on"),
    [("1", True), ("true", True), (" Yes", True), ("ON", True), ("0", False), ("off", False), ("", False)],
)
def test_switches_are_read(written, on):
    assert text.parse_switch(written) is on


def test_what_is_no_switch_is_refused():
    with pytest.raises(ValueError, match="^'maybe'.*1 or 0"):
        text.parse_switch("maybe")


@pytest.mark.parametrize(
    "written", ["x y", " x y\r\n", '"x y"', "'x y' ", "“x y”", "\ufeff`x y`", "'\"x y\"'"]
)
def test_quotes_around_a_text_are_dropped(written):
    assert text.unquote(written) == "x y"
    assert text.unquote("it's 'x'") == "it's 'x'"


@pytest.mark.parametrize(
    ("seconds", "short", "precise"),
    [
        (-3, "0.0 s", "0.0 s"),
        (0.44, "0.4 s", "0.4 s"),
        (9.97, "10 s", "10 s"),
        (59.7, "60 s", "1 min 0 s"),
        (119.8, "2 min", "2 min 0 s"),
        (250, "4 min", "4 min 10 s"),
        (1000, "17 min", "16 min"),
        (7195, "2 h", "1 h 59 min"),
        (11100, "3 h", "3 h 5 min"),
        (200_000, "2 d", "2 d 7 h"),
        (float("inf"), "?", "?"),
        (float("nan"), "?", "?"),
    ],
)
def test_durations_are_written(seconds, short, precise):
    assert (text.duration(seconds), text.precise_duration(seconds)) == (short, precise)


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(2_592_000, "30 days"), (3600, "1 hour"), (90, "90 seconds"), (1, "1 second"), (0.5, "0.5 seconds")],
)
def test_an_exact_duration_is_not_rounded(seconds, words):
    assert text.exact_duration(seconds) == words


def test_a_time_is_written_with_its_distance(monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 1_000_000.0)
    assert text.age(1_000_000 - 180) == "3 min ago"
    assert text.age(1_000_000 + 7200) == "in 2 h"
    assert text.age(1_000_000.5) == "0.0 s ago", "the clock of another machine is a little ahead"


def test_a_time_is_written_for_people_and_for_machines():
    at = 1_777_897_800.25
    assert text.timestamp(at, utc=True) == "2026-05-04 12:30:00 UTC"
    assert text.timestamp(at) == time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))
    assert text.iso_timestamp(at) == "2026-05-04T12:30:00.250Z"
    assert text.timestamp(at, tz="Europe/Berlin") == "2026-05-04 14:30:00+02:00"
    for zone in ("UTC", "Mars/Base", "../x"):
        assert text.timestamp(at, tz=zone) == "2026-05-04 12:30:00 UTC"


@pytest.mark.parametrize(("at", "day"), [(1e300, "9999-12-31"), (-1e300, "1970-01-01")])
def test_a_time_beyond_the_calendar_is_shown(at, day):
    assert text.timestamp(at, utc=True).startswith(day)
    assert text.iso_timestamp(at).startswith(day)
    assert text.timestamp(at) and text.timestamp(at, tz="Pacific/Kiritimati") and text.age(at)


@pytest.mark.parametrize(
    ("n_bytes", "words"),
    [(512, "512 B"), (3277, "3.2 KiB"), (2**20, "1.0 MiB"), (2**30, "1.0 GiB"), (2**41, "2048.0 GiB")],
)
def test_sizes_are_written(n_bytes, words):
    assert text.size(n_bytes) == words


def test_a_noun_fits_its_number():
    assert [text.plural(number, "job") for number in (0, 1, 2)] == ["jobs", "job", "jobs"]


def test_hidden_and_reordering_characters_are_shown():
    assert text.visible("a\u202eb\u200bc\x00\x1b\x7f\ud800\u2028") == "a⟨U+202E⟩b⟨U+200B⟩c␀␛␡\ufffd⏎"
    assert text.visible("tab\tand\r\nnewline, 日本, é, 👩‍🔬") == "tab\tand\nnewline, 日本, é, 👩‍🔬"


def test_a_text_is_one_line():
    assert text.one_line("a\nb\r\nc") == "a⏎b⏎c"
    assert text.one_line("x" * 9, 9) == "x" * 9
    assert text.one_line("x" * 10, 9) == "x" * 8 + "…"
    assert text.first_line("first\r\nsecond") == "first"


@pytest.mark.slow
@given(st.text("ab\r\n\u202e\x1b\ud800"), st.integers(1, 20))
def test_a_line_has_at_most_so_many_characters_and_nothing_active(any_text, limit):
    line = text.one_line(any_text, limit)
    assert len(line) <= limit and not set(line) & set("\r\n\u202e\x1b\ud800")

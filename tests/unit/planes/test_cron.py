"""Cron expressions and time zones as people write them."""

from dataclasses import replace

import pytest

from lakeshore import Dispatch, SyncQueue, thunk


@pytest.fixture
def q():
    with Dispatch(":memory:") as plane:
        yield SyncQueue("s", dispatch=plane)


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("0 9 * * SAT-SUN", "0 9 * * SAT,SUN"),
        ("0 9 * * Mon-Sun", "0 9 * * MON,TUE,WED,THU,FRI,SAT,SUN"),
        ("0 9 * * 5-0", "0 9 * * 5,6,0"),
        ("0 9 * * 7-1", "0 9 * * 0,1"),
        ("0 9 * * wed,fri-mon", "0 9 * * wed,FRI,SAT,SUN,MON"),
        ("58-1 22-2 * * *", "58,59,0,1 22,23,0,1,2 * * *"),
        ("0 21-4/2 30-2 NOV-FEB *", "0 21,23,1,3 30,31,1,2 NOV,DEC,JAN,FEB *"),
        ("0 9 ? 12-1 MON", "0 9 * 12,1 MON"),
        *[(same, same) for same in ("0  9 * * 0-7", "*/60 */24 L * *", "0 9 * * 1#2", "@daily")],
    ],
)
def test_an_expression_is_stored_in_standard_form(q, written, stored):
    assert q.schedule({}, written, name="s").cron == stored
    assert q.schedules()[0].cron == stored


def test_the_weekend_ends_with_sunday(q):
    by_name, by_number = (q.schedule({}, f"0 9 * * {days}", name="s") for days in ("sat-sun", "6-7"))
    assert by_name.next_at == by_number.next_at


@pytest.mark.parametrize(("written", "stored"), [("utc", "UTC"), ("europe/berlin", "Europe/Berlin")])
def test_a_zone_is_read_in_any_case(q, written, stored):
    q.schedule({}, "@daily", name="s", tz=written)
    assert q.schedules()[0].tz == stored


@pytest.mark.parametrize(
    ("cron", "tz", "message"),
    [
        ("*/90 * * * *", "UTC", "90 minutes.*60 minutes"),
        ("0 */36 * * *", "UTC", "36 hours.*24 hours"),
        ("0 0 * * 1/14", "UTC", "14 days.*7 days"),
        ("0 0 28-3/2 * *", "UTC", "Bad day-of-month"),
        pytest.param("0," * 500_000 + "0 * * * *", "UTC", "1,000 characters", id="long"),
        ("@daily", "posixrules", "'posixrules'.*machine"),
        ("@daily", "UTC+2", r"tz.*'UTC\+2'"),
    ],
)
def test_what_would_run_at_other_times_is_refused(q, cron, tz, message):
    with pytest.raises(ValueError, match=message) as refusal:
        q.schedule({}, cron, name="s", tz=tz)
    assert len(str(refusal.value)) < 300
    assert q.schedules() == []


def test_a_stored_schedule_with_a_large_step_keeps_running(q):
    stored = replace(q.schedule({}, "@hourly", name="s"), cron="*/90 * * * *")
    q.plane.set_schedule(stored)
    q.pause_schedule("s")
    q.resume_schedule("s")
    q.plane._now = lambda: stored.next_at + 3600
    q.plane.submit_due()
    assert q.count() == 1


def test_a_schedule_does_not_show_the_address_of_its_notices(q):
    schedule = q.schedule(thunk(pow, 2, 3), "@daily", notify="https://chat.example/hooks/secret")
    assert b"secret" in schedule.envelope
    assert "secret" not in f"{schedule} {schedule!r} {q.schedules()}"


def test_localtime_is_stored_as_the_zone_of_this_machine(tmp_path, monkeypatch):
    (tmp_path / "localtime").symlink_to(tmp_path / "zoneinfo" / "Asia" / "Tokyo")
    monkeypatch.setattr("lakeshore.planes.schedules._LOCAL_ZONE", str(tmp_path / "localtime"))
    q = SyncQueue("q", dispatch=Dispatch())
    assert q.schedule({}, "@daily", name="s", tz="localtime").tz == "Asia/Tokyo"

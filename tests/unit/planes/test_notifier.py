"""No notification is lost between a subscription and its wait, and a dead waiter leaves nothing behind."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lakeshore import Dispatch
from lakeshore.conformance import check, rules
from lakeshore.planes.notifier import (
    FifoNotifier,
    MemoryNotifier,
    Notifier,
    Subscription,
    digest,
)


@pytest.fixture(params=["memory", "folder", "two processes' folders"])
def notifiers(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Notifier, Notifier]:
    """Return the notifier to subscribe with, and the one to notify with."""
    if request.param == "memory":
        notifier = MemoryNotifier()
        return notifier, notifier
    one = FifoNotifier(tmp_path / "pipes")
    return one, one if request.param == "folder" else FifoNotifier(tmp_path / "pipes")


def waited(subscription: Subscription, timeout: float) -> float:
    began = time.monotonic()
    subscription.wait(timeout)
    return time.monotonic() - began


def is_woken(subscription: Subscription) -> bool:
    return waited(subscription, 120.0) < 60.0


@pytest.mark.parametrize("rule", [name for name in rules() if "wakes" in name])
@pytest.mark.parametrize("store", ["memory", "file"])
def test_a_plane_wakes_its_waiters_without_periodic_checks(
    store: str, rule: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lakeshore.planes.notifier.SAFETY", 600.0)
    (outcome,) = check(
        lambda: Dispatch(tmp_path / "p.sqlite" if store == "file" else ":memory:"), only=[rule]
    )
    assert outcome.ok, outcome.detail


def test_a_notification_before_the_wait_is_kept(notifiers: tuple[Notifier, Notifier]) -> None:
    receiver, sender = notifiers
    for n in range(50):  # a stale directory listing would miss some of these
        subscription = receiver.subscribe("topic")
        sender.notify(["other", "topic"])
        assert is_woken(subscription), f"notification {n}"
        subscription.close()


def test_a_notification_wakes_a_waiter(notifiers: tuple[Notifier, Notifier]) -> None:
    receiver, sender = notifiers
    subscription = receiver.subscribe("topic")
    with ThreadPoolExecutor(1) as pool:
        woken = pool.submit(is_woken, subscription)
        sender.notify(["topic"])
        assert woken.result()
    subscription.close()


def test_a_cleared_subscription_waits_for_the_next_notification(notifiers: tuple[Notifier, Notifier]) -> None:
    receiver, sender = notifiers
    subscription = receiver.subscribe("topic")
    for _ in range(3):
        sender.notify(["topic"])
    subscription.clear()
    assert waited(subscription, 0.05) >= 0.04
    sender.notify(["topic"])
    assert is_woken(subscription)
    subscription.close()


def test_notifications_for_nobody_and_floods_do_not_block(notifiers: tuple[Notifier, Notifier]) -> None:
    receiver, sender = notifiers
    subscription = receiver.subscribe("topic")
    for _ in range(70_000 if isinstance(receiver, MemoryNotifier) else 3000):
        sender.notify(["topic", "nobody"])
    subscription.close()
    sender.notify(["topic"])


def test_every_subscription_to_a_topic_is_notified(notifiers: tuple[Notifier, Notifier]) -> None:
    receiver, sender = notifiers
    subscriptions = [receiver.subscribe("topic") for _ in range(80)]  # more pipes than it keeps open
    sender.notify(["topic"])
    assert all(map(is_woken, subscriptions))
    for subscription in subscriptions:
        subscription.close()


def test_closed_and_forgotten_subscriptions_leave_no_file_and_no_descriptor(tmp_path: Path) -> None:
    notifier = FifoNotifier(tmp_path / "pipes")
    before = len(os.listdir("/proc/self/fd")) if Path("/proc/self/fd").exists() else 0
    for _ in range(20):
        subscription = notifier.subscribe("topic")
        assert list((tmp_path / "pipes").iterdir())
        subscription.close()
        notifier.subscribe("topic")  # dropped without close, as by an interrupt
        notifier.notify(["topic"])
    notifier.close()
    assert not list((tmp_path / "pipes").iterdir())
    if before:
        assert len(os.listdir("/proc/self/fd")) <= before


def test_a_dead_waiters_pipe_is_removed_by_a_notification(tmp_path: Path) -> None:
    notifier = FifoNotifier(tmp_path / "pipes")
    dead = tmp_path / "pipes" / f"{digest('topic')}.1.1"
    os.mkfifo(dead)
    notifier.notify(["topic"])
    assert not dead.exists()


def test_a_sweep_spares_pipes_that_are_being_made(tmp_path: Path) -> None:
    notifier = FifoNotifier(tmp_path / "pipes")
    for name in ("new-aaaaaaaa.1.1", "bbbbbbbb.1.1", "other.pipe"):
        os.mkfifo(tmp_path / "pipes" / name)
    (tmp_path / "pipes" / "note").write_text("a file of somebody's")
    notifier.subscribe("topic").close()
    assert sorted(path.name for path in (tmp_path / "pipes").iterdir()) == [
        *("new-aaaaaaaa.1.1", "note", "other.pipe")
    ]


def test_a_folder_that_is_gone_is_made_again_and_one_that_cannot_be_is_done_without(tmp_path: Path) -> None:
    notifier = FifoNotifier(tmp_path / "pipes")
    (tmp_path / "pipes").rmdir()
    notifier.notify(["topic"])
    subscription = notifier.subscribe("topic")
    notifier.notify(["topic"])
    assert is_woken(subscription)
    subscription.close()
    (tmp_path / "pipes").rmdir()
    (tmp_path / "pipes").write_text("a file where the folder was")
    subscription = notifier.subscribe("topic")
    assert type(subscription) is Subscription
    notifier.notify(["topic"])
    assert is_woken(subscription)


def test_only_own_pipes_of_the_right_name_are_written_to(tmp_path: Path) -> None:
    notifier, target = FifoNotifier(tmp_path / "pipes"), tmp_path / "target"
    target.write_bytes(b"mine")
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    heard = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    of_topic = digest("topic")
    (tmp_path / "pipes" / f"{of_topic}.1.1").symlink_to(target)
    (tmp_path / "pipes" / f"{of_topic}.1.2").symlink_to(pipe)
    (tmp_path / "pipes" / f"{of_topic}.1.3").hardlink_to(target)
    (tmp_path / "pipes" / f"{of_topic}.1.4").mkdir()
    (tmp_path / "pipes" / of_topic).hardlink_to(pipe)
    (tmp_path / "pipes" / f"{of_topic}.x").hardlink_to(pipe)
    subscription = notifier.subscribe("topic")
    notifier.notify(["topic"])
    assert is_woken(subscription), "the real subscription among them was not notified"
    assert target.read_bytes() == b"mine"
    with pytest.raises(BlockingIOError):
        os.read(heard, 1)
    subscription.close()
    notifier.close()
    os.close(heard)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to become somebody else")
def test_a_strangers_pipe_is_not_written_to(tmp_path: Path) -> None:
    notifier = FifoNotifier(tmp_path / "pipes")
    pipe = tmp_path / "pipes" / f"{digest('topic')}.1.1"
    os.mkfifo(pipe)
    os.chown(pipe, 65534, 65534)
    heard = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    notifier.notify(["topic"])
    with pytest.raises(BlockingIOError):
        os.read(heard, 1)
    os.close(heard)


@pytest.mark.parametrize("how", ["link", "open to others", "a stranger's"])
@pytest.mark.parametrize("when", ["before", "later"])
def test_a_folder_of_somebody_elses_is_left_alone(tmp_path: Path, how: str, when: str) -> None:
    if how == "a stranger's" and os.geteuid() != 0:
        pytest.skip("needs root, to become somebody else")
    folder, other = tmp_path / "pipes", tmp_path / "other"
    notifier = None if when == "before" else FifoNotifier(folder)
    if notifier is not None:
        notifier.subscribe("topic").close()
        notifier.notify(["topic"])
        folder.rmdir()
    other.mkdir(mode=0o700)
    pipe = other / f"{digest('topic')}.1.1"
    os.mkfifo(pipe)
    heard = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
    if how == "link":
        folder.symlink_to(other)
    else:
        other.rename(folder)
        other = folder
        folder.chmod(0o755 if how == "open to others" else 0o700)
        os.chown(folder, *((65534, 65534) if how == "a stranger's" else (-1, -1)))
    notifier = notifier or FifoNotifier(folder)
    subscription = notifier.subscribe("topic")
    assert type(subscription) is Subscription
    assert is_woken(subscription), "a waiter must fall back to polling"
    notifier.notify(["topic"])
    with pytest.raises(BlockingIOError):
        os.read(heard, 1)
    assert [path.name for path in other.iterdir()] == [pipe.name]
    os.close(heard)

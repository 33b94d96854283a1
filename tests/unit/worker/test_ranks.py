"""The parts of a job with ranks that need no processes."""

import pickle
import random
import re
import socket

import pytest

from lakeshore import thunk, udf
from lakeshore.cells.generators import follows_from_seed
from lakeshore.functions.options import Options
from lakeshore.worker.cores import thread_limits, usable_cores
from lakeshore.worker.outcome import Done, Failed, Stopped
from lakeshore.worker.ranks import environment, group
from lakeshore.worker.ranks.group import MergedLog, Rank

RESET = Failed("RuntimeError", "[pair.cc:537] Read error [127.0.0.1]:12703: Connection reset by peer.")
BUG = Failed("KeyError", "'x'")
DEATH = Failed("ProcessDied", "the job's process was killed\nLast output:\nconnection reset")


@pytest.mark.parametrize("n", [0, -1, 257, True, 2.0, "2"])
def test_an_invalid_number_of_ranks_is_refused(n):
    for make in (lambda: thunk(int).with_options(ranks=n), lambda: udf(ranks=n)):
        with pytest.raises(ValueError, match="ranks must be a number of processes from 1 to 256, got"):
            make()


def test_options_load_from_the_pickle_of_earlier_releases():
    earlier = (
        b"ccopy_reg\n_reconstructor\n(clakeshore.functions.thunk\nOptions\nc__builtin__\nobject\nNtR"
        b"(lI3\naNaNaNaNaNaNab."
    )
    assert pickle.loads(earlier) == Options(retries=3)
    assert pickle.loads(earlier).ranks is None
    assert pickle.loads(pickle.dumps(Options(ranks=2))).ranks == 2


def ranks_with(*ends):
    """Return ranks, given the outcome of each and the time of its failure."""
    return [Rank(n, None, None, None, outcome=end, failed_at=at) for n, (end, at) in enumerate(ends)]


@pytest.mark.parametrize(
    ("ends", "message"),
    [
        ([(RESET, 1.0), (BUG, 5.0)], "[rank 1] 'x'"),
        ([(RESET, 1.0), (DEATH, 3.0)], f"[rank 1] {DEATH.message}"),
        ([(BUG, 1.0), (DEATH, 1.1)], f"[rank 1] {DEATH.message}"),
        ([(BUG, 1.0), (DEATH, 1.4)], "[rank 0] 'x'"),
        ([(BUG, 1.1), (BUG, 1.0)], "[rank 1] 'x'"),
        ([(RESET, 1.0), (Done(b""), None)], f"[rank 0] {RESET.message}"),
    ],
)
def test_the_cause_is_the_first_error_that_is_not_a_lost_connection(ends, message):
    assert group.cause_of(ranks_with(*ends)).message == message


def test_a_lost_connection_waits_longer_for_its_cause_than_another_error():
    running = (None, None)
    assert not group.is_over(ranks_with(running, running), 1e9)
    assert group.is_over(ranks_with((BUG, 1.0), running), 2.0)
    assert not group.is_over(ranks_with((RESET, 1.0), running), 2.0)
    assert not group.is_over(ranks_with((BUG, 1.0), (None, 0.9), running), 2.0)
    assert group.is_over(ranks_with((RESET, 1.0), running), 12.0)
    saved = ranks_with((Stopped("saved"), None), (RESET, 1.0), running)
    assert (group.is_over(saved, 1.0), group.cause_of(saved)) == (True, Stopped("saved"))


class Text:
    def __init__(self):
        self.all = self.read = ""

    def write(self, stream, text):
        self.read += text
        self.all += text

    def write_unread(self, stream, text):
        self.all += text


@pytest.mark.parametrize("seed", range(20))
def test_lines_stay_whole_however_the_ranks_interleave(seed):
    chance = random.Random(seed)
    texts = ["".join(f"line {n} of {rank}\n" for n in range(20)) for rank in range(3)]
    left, written = dict(enumerate(texts)), Text()
    log = MergedLog(written)
    while left:
        rank = chance.choice(list(left))
        size = chance.randint(1, 30)
        log.write(rank, "stdout", left[rank][:size])
        if rest := left.pop(rank)[size:]:
            left[rank] = rest
    log.flush(is_last=True)
    assert written.read == texts[0]
    for rank, prefix in enumerate(["", r"\[rank 1\] ", r"\[rank 2\] "]):
        assert "".join(re.findall(rf"(?m)^{prefix}(line.*\n)", written.all)) == texts[rank]


def test_the_bar_of_another_rank_leaves_its_last_state_on_a_line_of_its_own():
    written = Text()
    log = MergedLog(written)
    log.write(0, "stderr", "\r10%")
    for text in ("\r1/3", "\r2/3", "\r3/3\r", "\nwindows\r\n"):
        log.write(1, "stderr", text)
    assert written.all == "\r10%"
    log.flush(is_last=True)
    assert written.all == "\r10%\n[rank 1] 3/3\n[rank 1] windows\n"


def test_a_reserved_port_is_free_for_rank_0_but_not_for_another_job(monkeypatch):
    with environment.reserved_port() as port, socket.socket() as server:
        monkeypatch.setattr(environment, "_PORTS", [port])
        with pytest.raises(OSError, match="need a free port"), environment.reserved_port():
            pass
        server.bind((environment.ADDRESS, port))


def test_the_ranks_divide_their_workers_threads_but_keep_the_users_limit(monkeypatch):
    for name in thread_limits(2, {}):
        monkeypatch.delenv(name, raising=False)
    assert environment.threads_of_rank(2, 1)["OMP_NUM_THREADS"] == str(max(1, usable_cores() // 2))
    monkeypatch.setenv("OMP_NUM_THREADS", "12")
    assert "OMP_NUM_THREADS" not in environment.threads_of_rank(4, 1)
    for name in thread_limits(2, {}):
        monkeypatch.setenv(name, "12")
    assert set(environment.threads_of_rank(4, 1).values()) == {"3"}


@pytest.mark.parametrize("n_draws", [0, 1, 5000])
@pytest.mark.parametrize("seed", [None, 0, 2**70, "text"])
def test_the_state_of_random_shows_whether_it_was_seeded(seed, n_draws):
    generator = random.Random(seed)
    for _ in range(n_draws):
        generator.random()
    assert follows_from_seed(generator.getstate()) == (seed is not None)

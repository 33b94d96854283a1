"""A member's call resumes through a control plane, in its owner's directory."""

from support.resumed_calls import DIRECTLY
from support.resuming import CRASH

TRAIN = """
def train():
    total = 0
    for step in range(5):
        with open("log.txt", "a") as log:
            log.write(f"{step} ")
        total += step
        yield total
        reached(step, 2)
    return open("log.txt").read(), sorted(name[0] for name in os.listdir("steps"))
"""


def test_a_members_generator_continues_after_a_crash(lab):
    lab.workers()
    alice = lab.notebook("alice")
    alice.ok("%env LAKESHORE_SNAPSHOT_EVERY=0", CRASH, DIRECTLY, TRAIN)
    alice.ok(
        "%%lakeshore submit gpu --resume -q\njob = train()",
        "import lakeshore\nq = lakeshore.SyncQueue('gpu')",
    )
    assert alice.value("of_job(job)") == ([0, 1, 3, 6, 10], ("0 1 2 3 4 ", list("012234c")))

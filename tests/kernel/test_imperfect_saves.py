"""A kernel repeats a save that has given way, and prefers an intact save to a damaged one."""

from support.waiting import wait_until

from lakeshore.kernel.saving.head import heads
from lakeshore.kernel.saving.index import index_of

STUCK_ONCE = """
import os, time
class StuckOnce:
    def __reduce__(self):
        if not os.path.exists('stuck'):
            os.mkdir('stuck')
            time.sleep(3600)
        return int, ()
stuck = StuckOnce()
"""


def test_an_abandoned_save_is_repeated_and_a_damaged_value_comes_from_the_save_before(notebook, folder, home):
    nb = notebook()
    nb.ok(STUCK_ONCE)
    wait_until((folder / "stuck").exists)
    nb.client.is_complete("1")  # the save gives way to this request, which changes no variable
    nb.wait_until_saved()

    nb.ok("weights = b'1' * 100_000")
    process = nb.process()
    nb.wait_until_saved()
    nb.ok("weights = b'2' * 100_000")
    nb.wait_until_saved()
    saves = next(home.rglob("*.save")).parent
    pieces = [saves / "content" / name for name in index_of(next(heads(saves))).pieces]
    (piece,) = [path for path in pieces if b"2" * 1000 in path.read_bytes()]
    piece.write_bytes(b"")
    process.kill()
    wait_until(lambda: not process.is_running())
    assert "weights = b'2'" in nb.run("pass").text
    assert nb.ok("weights == b'1' * 100_000") == "True"

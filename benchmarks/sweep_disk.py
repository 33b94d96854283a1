"""Measure the disk space that a sweep of 20 takes beside 1 GB of input files. The limit is 50 MB.

Run it as ``python benchmarks/sweep_disk.py [N_FILES ...]``. Each job reads inputs and writes a checkpoint.
"""

import os
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
from support.projects import project

INPUT_BYTES = 10**9
LIMIT_BYTES = 50 * 10**6
CELL = """%%lakeshore run --grid n=range(20)
import os, time
n = 0
open('best.pt', 'wb').write(open('data/0/0.bin', 'rb').read(1000 + n))
if n == 19:
    open('../flags/last', 'w').close()
    while not os.path.exists('../flags/measured'):
        time.sleep(0.05)
"""


def used_bytes(root: Path) -> int:
    """Return the space below a directory. A file with several names counts once."""
    blocks = {}
    for folder, folders, files in os.walk(root):
        for name in folders + files:
            found = os.lstat(f"{folder}/{name}")
            blocks[found.st_ino] = found.st_blocks
    return 512 * sum(blocks.values())


def measure(root: Path, n_files: int) -> int:
    """Print the added space during the last job and after the sweep, and return the larger."""
    with project(root) as start:
        (root / "flags").mkdir()
        content = os.urandom(INPUT_BYTES // n_files)
        for number in range(n_files):
            file = root / "project" / "data" / str(number % 100) / f"{number}.bin"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
        kernel = start()
        kernel.ok("%%lakeshore run\nn = 0")  # this creates the store
        before = used_bytes(root)
        started = time.monotonic()
        kernel.ok(CELL)
        while not (root / "flags/last").exists():
            time.sleep(0.05)
        seconds = (time.monotonic() - started) / 20
        during = used_bytes(root) - before
        (root / "flags/measured").touch()
        kernel.ok("%lakeshore wait _lakeshore")
        after = used_bytes(root) - before
    print(
        f"{n_files:,} files: {during / 1e6:.1f} MB during the sweep ({during / INPUT_BYTES:.1%} of the "
        f"inputs), {after / 1e6:.1f} MB after it, {seconds:.1f} s per job",
        flush=True,
    )
    return max(during, after)


if __name__ == "__main__":
    for n_files in map(int, sys.argv[1:] or (10, 100_000)):
        with tempfile.TemporaryDirectory() as folder:
            if measure(Path(folder), n_files) >= LIMIT_BYTES:
                sys.exit("That exceeds the limit.")

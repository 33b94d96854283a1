"""String hashes and the order of sets, in kernels with a random secret and with a fixed one."""

import pytest
from support.cells import RUN
from support.projects import project

pytestmark = pytest.mark.slow


def test_a_job_has_the_kernels_hashes_or_is_refused(tmp_path):
    with project(tmp_path) as start:
        random = start(PYTHONHASHSEED="random")
        random.ok("chars = set('abcdefghijklmnopqrstuvwxyz')\nstoi = {c: i for i, c in enumerate(chars)}")
        assert random.run(RUN + "itos = list(chars)").error == "UsageError"
        seen = random.run(RUN + "'a' in chars, len(chars), sorted(chars)[0]")
        assert seen.value == "(True, 26, 'a')"
        assert "order" not in seen.text
        assert random.ok("hash('a')", RUN + "len({hash(word) for word in ['cat', 'dog', 'cat']})") == "2"

        # The first kernel has started the worker, so the seed cannot come from the worker's environment.
        fixed = start(PYTHONHASHSEED="123")
        cell = "hash('cat'), list(set('the cat sat on a mat'.split()))"
        assert fixed.ok(cell) == fixed.ok(RUN + cell)
        other = start(PYTHONHASHSEED="124")
        assert other.ok(cell) == other.ok(RUN + cell)

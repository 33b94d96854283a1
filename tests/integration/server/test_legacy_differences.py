"""Both packages behave as "Coming from dreamlake-lakeshore" in docs/upgrading.md says."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from integration.server.test_server_legacy import interpreter
from support.guide import guide_page

SECTION = guide_page("upgrading.md").partition("\n## Coming from dreamlake-lakeshore\n")[2]
PROBE = Path(__file__).with_name("legacy_differences.py")
MISSING = re.findall(r"`(\w+)`", SECTION.partition("lakeshore has no ")[2])

ROWS = {
    "`topic.listen()`": [
        ("topic.post(1); topic.listen() == 1", True, False),
        ("topic.post(1); next(topic.listen(), None)", "TypeError", 1),
        ("topic.listen(timeout=0) is None", True, False),
    ],
    "`topic.post(value, final=True)`": [
        ("topic.post(1, final=True); list(topic.stream())", [], [1]),
        ("topic.post(None, final=True); topic.post(1)", 1, "DispatchError"),
    ],
    "`Queue.topic(name)`": [
        ("inspect.iscoroutinefunction(Queue('gpu', dispatch=plane).topic('a').post)", False, True),
    ],
    "`q.topic()`, `q.submit()`, `scope()`": [
        (f"bool({call})", True, "TypeError") for call in ["q.topic()", "q.submit()", "scope()"]
    ],
    "`Topic(name, plane)`": [
        ("Topic('a', plane).name", "a", "TypeError"),
        ("Topic('a', dispatch=plane).name", "a", "a"),
    ],
    "`q.result(inv_id=job)`": [("q.result(inv_id=finished(dict))", {}, "TypeError")],
    "`q.call(payload)`, `f.remote()`": [
        ("signature(q.call).parameters['timeout'].default", 30, None),
        ("remote(writes)", "timeout=30.0", "timeout=None"),
    ],
    "`q.call(payload, key=key)`": [("q.call(1, key='a', timeout=0)", "TimeoutError", "TypeError")],
    "`q.result(job)` of a generator": [("q.result(finished(counts))", None, 7)],
    "`f.remote()` of a generator": [("remote(counts)", "timeout=30.0", [1])],
    "`q.cancel(job)`": [("q.submit(1); q.cancel(q.claim().id)", False, True)],
    "`q.stream(job)` of a cancelled job": [
        ("job = q.submit(1); q.cancel(job); list(q.stream(job))", [], "InvocationCancelled"),
    ],
    "`q.claim()`": [("signature(q.claim).parameters['lease'].default", "KeyError", 30)],
    "`q.ack(job)`, `q.nack(job)`": [
        ("q.submit(1); q.ack(q.claim().id)", None, "AttributeError"),
        ("q.submit(1); q.nack(q.claim().id, error='no')", None, "AttributeError"),
    ],
    "`bool(q)`": [("[bool(q), len(q)]", [False, 0], [True, 0])],
    "`run.write(key)` in a thunk": [("q.result(finished(writes))", None, "InvocationFailed")],
    "`run.write_all(keys, dir=True)`": [("len(run.write_all(['a'], dir=True))", 1, "TypeError")],
    "`run_worker(q)`": [("plane.get(finished(misspells))['attempt']", 2, 1)],
}
"""For each row of the table: code, its outcome in dreamlake-lakeshore, and its outcome in lakeshore."""
PROSE = [
    ("bool(udf(config={}))", True, "TypeError"),
    ("hasattr(run, 'publish')", True, False),
    *((f"hasattr(package, {name!r})", True, False) for name in MISSING),
]


def test_each_row_of_the_table_is_checked():
    assert re.findall(r"^\| (`.+?) \|", SECTION, re.MULTILINE) == list(ROWS)
    assert MISSING


@pytest.mark.parametrize("package", ["dreamlake.lakeshore", "lakeshore"])
def test_a_package_behaves_as_described(package, tmp_path):
    is_ours = package == "lakeshore"
    claims = [claim for row in ROWS.values() for claim in row] + PROSE
    expected = {code: ours if is_ours else theirs for code, theirs, ours in claims}
    done = subprocess.run(
        [sys.executable if is_ours else interpreter(), str(PROBE), package],
        input=json.dumps(list(expected)),
        capture_output=True,
        text=True,
        timeout=100,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": "", "LAKESHORE_HOME": str(tmp_path)},
    )
    assert done.returncode == 0, done.stderr
    assert dict(zip(expected, json.loads(done.stdout), strict=True)) == expected

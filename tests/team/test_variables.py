"""A member's job gets the notebook's environment variables, also those that its code does not name."""

from lakeshore.cells.settings import call_variables
from lakeshore.wire import Envelope

CELL = "%%lakeshore submit gpu -q\ndef read(): return os.environ.get('fold'.upper(), 'default')\njob = read()"


def test_all_but_credentials_and_caches_are_stored_for_another_accounts_worker(lab):
    alice, q = lab.notebook("alice"), lab.queue("alice")
    alice.ok("os.environ.update(FOLD='3', HF_TOKEN='hf_s3cret', HF_HOME='/private/cache')", CELL)
    job = alice.literal("str(job)")
    sent = Envelope.from_bytes(q.plane.envelope(job)).fn["parcel"]["environment"]
    variables = call_variables.unpacked(sent["variables"])
    assert variables.stored == {"FOLD": "3"}
    assert {"HF_HOME", "HF_TOKEN"} <= set(variables.withheld)
    lab.start("service", "worker", "start", "--queue", "gpu", "--allow-pickled", "--grace", "1")
    assert q.result(job, timeout=120) == "3"

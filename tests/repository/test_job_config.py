"""`JobConfig` declares every key of `Envelope.cfg`. mypy checks subscripts, but not ``get`` and ``in``."""

import re
from pathlib import Path

from lakeshore.wire.job_config import JobConfig

PACKAGE = Path(__file__).parents[2] / "lakeshore"
LOOKUP = re.compile(r'cfg\.get\("(\w+)"|"(\w+)" (?:not )?in [\w.]*cfg\b(?![.\[])')


def test_every_key_that_is_looked_up_is_declared():
    sources = (path.read_text("utf-8") for path in PACKAGE.rglob("*.py"))
    keys = {match[1] or match[2] for text in sources if "cfg" in text for match in LOOKUP.finditer(text)}
    assert {"origin", "ranks"} <= keys <= JobConfig.__optional_keys__

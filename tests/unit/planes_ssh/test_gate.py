"""The agent's TLS port admits only its own token."""

import subprocess
import sys

import pytest

# A gate listens until its process exits, so it gets its own. The signal 0 has no effect.
PROGRAM = """
import dataclasses, pathlib, socket, sys
from lakeshore.agent import gate

gate._listen = lambda port: socket.create_server(("127.0.0.1", port))
address = gate.serve_gate(pathlib.Path(sys.argv[1]), port=0, signals={"check": 0})
for token in "", address.token[:-1], address.token + "x", address.token:
    print(dataclasses.replace(address, hosts=["127.0.0.1"], token=token).ask("check"))
"""


@pytest.mark.slow
def test_only_the_whole_token_is_accepted(tmp_path):
    answers = subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path / "socket"], text=True)
    assert answers.split() == ["False", "False", "False", "True"]

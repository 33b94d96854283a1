"""A lab machine that this process connects to. It uses the host's own Python, so little is installed."""

import pytest
from support.lab_machine import SYSTEM_PYTHON, LabMachine, missing

import lakeshore
from lakeshore.planes.default import set_default_plane


@pytest.fixture(scope="session")
def lab_machine():
    if missing():
        pytest.skip(missing())
    machine = LabMachine()
    machine.reuse_packages()
    machine.add_gpus(2)
    yield machine
    machine.close()


@pytest.fixture
def lab(lab_machine, home, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", lab_machine.ssh)
    yield lab_machine
    set_default_plane(None)


@pytest.fixture
def connect(lab):
    """`lakeshore.connect`, whose planes are closed after the test."""
    planes = []

    def connect(host="gpubox", **options):
        planes.append(lakeshore.connect(host, **{"python": SYSTEM_PYTHON, **options}))
        return planes[-1]

    yield connect
    for plane in planes:
        plane.close()

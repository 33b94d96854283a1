"""The integration in the guide works through its entry point, and fails only where it has to."""

import re
import tomllib
from pathlib import Path

import pytest
from support.cells import RUN
from support.projects import project

PAGE = (Path(__file__).parents[2] / "docs/integrations.md").read_text("utf-8")
LIBRARY, INTEGRATION, METADATA = re.findall(r"^```(?:py|toml)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture
def installed(tmp_path):
    """Give a function that installs the example, and starts a kernel."""
    site = tmp_path / "site-packages"
    info = site / "tides-1.2.dist-info"
    info.mkdir(parents=True)
    ((group, entries),) = tomllib.loads(METADATA)["project"]["entry-points"].items()
    (info / "entry_points.txt").write_text(f"[{group}]\ntides = {entries['tides']}\n")
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: tides\nVersion: 1.2\n")

    def install(library=LIBRARY, integration=INTEGRATION):
        (site / "tides.py").write_text(library)
        (site / "tides_lakeshore.py").write_text(integration)
        return start(PYTHONPATH=str(site))

    with project(tmp_path) as start:
        yield install


@pytest.mark.quick
def test_objects_and_settings_travel_in_both_directions(installed):
    k = installed()
    assert k.ok("import sys; 'tides_lakeshore' in sys.modules") == "False"
    k.ok("import tides\ngauge = tides.Gauge('Brest')\nfor unit in ['ft']: getattr(tides, 'set_unit')(unit)")
    k.ok(RUN + "label = gauge.label()\nother = tides.Gauge('Dover')\ntides.set_unit('cm')")
    assert k.ok("label, other.label()") == "('Brest (ft)', 'Dover (cm)')"
    k.ok("gauge.depths = [1]", RUN + "gauge.station = 'Cork'; gauge.depths.append(2)")
    assert k.ok("gauge.label(), gauge.depths") == "('Cork (cm)', [1, 2])"


@pytest.mark.long
def test_a_renamed_private_name_stops_only_its_feature(installed):
    k = installed(LIBRARY.replace("_options", "_config"))
    first = k.run("import tides\ngauge = tides.Gauge('Brest')")
    second = k.run(RUN + "gauge.label()")
    assert second.value == "'Brest (m)'"
    assert "tides._options" in first.text + second.text


def test_a_broken_integration_is_named_and_stops_nothing(installed):
    k = installed(integration="1 / 0")
    assert "tides_lakeshore" in k.run("import tides").text
    assert k.ok(RUN + "tides.Gauge('Brest').label()") == "'Brest (m)'"

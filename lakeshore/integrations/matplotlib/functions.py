"""Each process has its own ``rcParams``, whose values travel as a setting."""

from lakeshore.functions.markers import Place
from lakeshore.functions.process_objects import PROCESS_OBJECTS

PROCESS_OBJECTS.add("matplotlib:RcParams", Place("matplotlib", ("rcParams",)))

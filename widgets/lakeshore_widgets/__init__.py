"""The widgets for lakeshore's panels. This package imports ipywidgets but never lakeshore."""

from lakeshore_widgets.cell import CellView
from lakeshore_widgets.recent import RecentView
from lakeshore_widgets.stream import StreamView
from lakeshore_widgets.sweep import SweepView

__all__ = ["CellView", "RecentView", "StreamView", "SweepView"]

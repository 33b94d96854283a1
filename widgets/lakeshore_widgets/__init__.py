"""The widgets of lakeshore's panels. They import ipywidgets and never lakeshore."""

from lakeshore_widgets.stream import StreamView
from lakeshore_widgets.sweep import SweepView

__all__ = ["StreamView", "SweepView"]

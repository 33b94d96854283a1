"""The integration of matplotlib."""

from lakeshore.integrations.base import Integration, Role

INTEGRATION = Integration(classes={Role.FIGURE: "matplotlib.figure:Figure"})

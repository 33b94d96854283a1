"""The integration of LightGBM."""

from lakeshore.integrations.base import Integration, Role

INTEGRATION = Integration(classes={Role.BOOSTER: "lightgbm.basic:Booster"})

"""The integration of LightGBM."""

from lakeshore.base.integrations.facts import Integration, Role

INTEGRATION = Integration(classes={Role.BOOSTER: "lightgbm.basic:Booster"})

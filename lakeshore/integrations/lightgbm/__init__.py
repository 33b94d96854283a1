"""LightGBM prints no metrics by default, and the pickle of a booster lacks its random state."""

from lakeshore.base.integrations.facts import Integration, Role

INTEGRATION = Integration(classes={Role.BOOSTER: "lightgbm.basic:Booster"})

"""The integration of XGBoost."""

from lakeshore.base.integrations.facts import Integration, Role

INTEGRATION = Integration(classes={Role.BOOSTER: "xgboost.core:Booster"})

"""The integration of XGBoost."""

from lakeshore.integrations.base import Integration, Role

INTEGRATION = Integration(classes={Role.BOOSTER: "xgboost.core:Booster"})

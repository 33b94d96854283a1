"""The data sets of XGBoost cannot be pickled, and the pickle of a booster lacks its random state."""

from lakeshore.base.integrations.facts import Integration, Role

INTEGRATION = Integration(classes={Role.BOOSTER: "xgboost.core:Booster"})

"""CVXPY numbers its variables in each process, and a solved problem holds native objects."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(untracked=r"cvxpy\.lin_ops\.lin_utils\.ID_COUNTER")

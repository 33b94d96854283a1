"""Metrics, progress and resource use of jobs: how they are captured, stored and read."""

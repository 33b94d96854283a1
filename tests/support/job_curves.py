"""Read the curves of a job."""

from lakeshore.operations.metrics import JobMetrics


def curves_of(plane, id):
    """Return the yielded, logged and captured metrics of a job's latest attempt, by key."""
    metrics = JobMetrics(plane, id)
    metrics.poll()
    return metrics.curves

"""The queues, streams and topics of the Python API."""

"""The integration of truststore, whose TLS contexts use the certificates of the system."""

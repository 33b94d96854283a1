"""The TLS contexts of truststore cannot be pickled, and use the certificates of each machine."""

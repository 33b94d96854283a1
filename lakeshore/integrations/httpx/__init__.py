"""The integration of HTTPX, on which the clients of most model providers are built."""

"""The clients of HTTPX, and so those of most model providers, have connections that cannot be pickled."""

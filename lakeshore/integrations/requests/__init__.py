"""The integration of Requests, and of urllib3 beneath it."""

"""The connection pools of urllib3, on which Requests is built, cannot be pickled."""

"""The directory that a kernel on a host adds to the PYTHONPATH of its programs."""

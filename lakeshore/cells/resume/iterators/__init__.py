"""Save generators and built-in iterators."""

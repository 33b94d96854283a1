"""A function with `validate_call` refers to all variables of its module."""

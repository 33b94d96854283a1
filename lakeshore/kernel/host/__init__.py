"""The host's side of a kernel: the keeper, its records and the dock."""

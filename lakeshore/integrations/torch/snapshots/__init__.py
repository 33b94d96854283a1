"""Save the state of PyTorch in the middle of a cell."""

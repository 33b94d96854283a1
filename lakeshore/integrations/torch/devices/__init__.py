"""PyTorch devices: a tensor returns to its device in each process that has that device."""

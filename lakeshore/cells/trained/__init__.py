"""Pickle the objects of PyTorch and of training libraries whose own pickles fail or lose something."""

"""Pickle a cell's variables so that their objects keep their identity, and find out which have changed."""

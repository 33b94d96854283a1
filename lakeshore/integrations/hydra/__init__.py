"""Hydra starts the user's function with a configuration, in an output directory of its own."""

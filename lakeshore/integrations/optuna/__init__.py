"""Optuna runs the loop over trials itself, and may record them in a database that no snapshot restores."""

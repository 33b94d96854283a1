"""The commands of click start the user's functions."""

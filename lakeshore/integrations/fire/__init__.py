"""Python Fire starts the user's functions and methods."""

"""The applications of Typer start the user's functions."""

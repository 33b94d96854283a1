"""The version of lakeshore. The build also reads it from here."""

__version__ = "0.7.0.dev0"

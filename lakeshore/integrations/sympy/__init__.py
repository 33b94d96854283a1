"""The integration of SymPy."""

"""Inspects code without running it: its bytecode, its names and imports, and whose modules it uses."""

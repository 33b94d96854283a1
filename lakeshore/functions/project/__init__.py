"""The user's own modules: their sources as this process runs them, and their changes since the import."""

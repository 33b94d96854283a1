"""The integration of SQLAlchemy."""

"""The engines of SQLAlchemy cannot be pickled, so another process repeats the calls that created them."""

"""The integration of Pillow."""

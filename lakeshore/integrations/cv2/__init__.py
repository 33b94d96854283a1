"""The integration of OpenCV."""

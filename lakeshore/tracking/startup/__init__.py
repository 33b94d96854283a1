"""The directory that a cell's job adds to the PYTHONPATH of its programs. It must hold no other module."""

"""The default pickles of RDKit omit all properties, and round coordinates to 32 bits."""

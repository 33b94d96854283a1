"""``%%cython`` loads each cell as a module from a directory that is not on `sys.path`."""

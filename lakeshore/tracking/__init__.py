"""Record which files and other inputs running code uses, and detect later changes to them."""

"""Variables that stay in the store or with a worker until the notebook uses them."""

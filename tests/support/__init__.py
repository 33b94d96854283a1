"""What the tests of several directories share. `support.kernel` drives all kernels."""

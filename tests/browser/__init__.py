"""Tests in a real browser. This directory is a package, so that its fixtures can have that scope."""

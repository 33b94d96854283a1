"""The integration of torchvision."""

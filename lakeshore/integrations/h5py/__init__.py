"""The integration of h5py."""

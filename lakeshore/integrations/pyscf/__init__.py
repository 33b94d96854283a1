"""The pickles of PySCF omit the integrals, even those that the user has supplied."""

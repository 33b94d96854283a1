"""A cell that resumes within a block of threadpoolctl must get the same limits on native threads."""

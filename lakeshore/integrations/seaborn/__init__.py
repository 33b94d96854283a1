"""The integration of seaborn."""

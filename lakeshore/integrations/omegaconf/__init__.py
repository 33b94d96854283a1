"""OmegaConf."""

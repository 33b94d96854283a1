"""The user's own modules: the state that they keep, and which of them a job uses."""

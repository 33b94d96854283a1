"""The integration of safetensors."""

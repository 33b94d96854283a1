"""The integration of OpenAI's client."""

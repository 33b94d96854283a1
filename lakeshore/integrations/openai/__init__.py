"""The clients of OpenAI and Anthropic change as they are used, which must not prevent the reuse of a job."""

"""The integration of boto3."""

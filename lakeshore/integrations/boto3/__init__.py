"""The clients of boto3 cannot be pickled, so another process repeats the calls that created them."""

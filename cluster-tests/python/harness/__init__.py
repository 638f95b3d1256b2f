"""What the tests in Python share. Their scripts put the parent directory into PYTHONPATH."""

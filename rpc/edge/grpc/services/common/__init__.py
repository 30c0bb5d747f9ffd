"""The helpers that the services of several folders share."""

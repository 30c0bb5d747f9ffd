"""Helpers that several gRPC services share, such as message conversions and page tokens."""

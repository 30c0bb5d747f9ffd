"""Serves clones and fetches over HTTP, SSH and gRPC, and caches the packs that it builds."""

"""Which user is calling, what the user may see, and TLS for clients."""

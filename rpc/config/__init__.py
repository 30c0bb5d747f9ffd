"""A node's configuration: `node_config.py` is the whole, and each section has a file."""

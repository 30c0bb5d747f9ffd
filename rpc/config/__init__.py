"""A node's configuration: `node_config.py` reads the file and joins its sections."""

"""The data directory: where files are stored, how they become durable, and how much
space is left."""

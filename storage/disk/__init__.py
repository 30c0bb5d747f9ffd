"""The data directory: where files lie, how they become durable, and how much space is left."""

"""What every process needs, in any layer: its start and exit, its logs, and hang detection."""

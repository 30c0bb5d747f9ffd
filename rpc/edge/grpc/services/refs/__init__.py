"""RefService: lists, updates and restores refs."""

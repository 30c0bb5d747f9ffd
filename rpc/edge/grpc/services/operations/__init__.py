"""OperationService: the server makes commits, merges, branches and tags."""

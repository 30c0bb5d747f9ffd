"""The services for a whole repository: RepositoryService in its parts, and imports."""

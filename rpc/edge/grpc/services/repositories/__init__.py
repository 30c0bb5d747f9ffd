"""The gRPC services that act on whole repositories: RepositoryService and ImportService."""

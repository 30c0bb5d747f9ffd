"""Which nodes belong to the cluster: founding, joining, changes, versions and recovery."""

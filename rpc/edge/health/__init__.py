"""The picture of the cluster, what is wrong with it, and what probes and metrics are told."""

"""The status of the cluster, its problems, and the answers to probes."""

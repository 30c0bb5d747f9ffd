"""Makes the first node of a new cluster from states that were rebuilt from the archive."""

"""Archives, stores, and clusters that exist only as an archive."""

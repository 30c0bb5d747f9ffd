"""`quorepo restore`: restores a whole cluster, or single repositories, from the backup."""

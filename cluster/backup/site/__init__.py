"""Two sites and one archive: fencing the old cluster, and going on with a survivor."""

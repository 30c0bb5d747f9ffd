"""Front processes, which serve fetches beside the edge, and the edge's side of them."""

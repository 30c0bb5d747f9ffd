"""Real nodes: their machines, their disks, and what befalls them."""

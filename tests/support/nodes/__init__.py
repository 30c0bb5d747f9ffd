"""Real nodes: their machines, their disks, and their injected faults."""

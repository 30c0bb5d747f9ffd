"""Raft hosts in one thread, with a virtual clock, network and disks."""

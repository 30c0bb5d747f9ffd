"""This node's disk: opening it, watching it, and whether its peers can count on it."""

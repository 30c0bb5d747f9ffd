"""The backup: the archive, the process that writes it, restores, and the second site."""

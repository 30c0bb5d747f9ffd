"""The continuous backup of a running node: the archiver process, and its status in the edge."""

"""Changes of a repository's path: their review, the move of a folder, and former paths."""

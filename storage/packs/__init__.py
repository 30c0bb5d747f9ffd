"""Reading objects from stored packs, and writing pack indexes."""

"""The backup archive: bases, the log after them, and the packs that they name. See DESIGN.md."""

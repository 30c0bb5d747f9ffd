"""Web pages: they only read, and need no scripts (docs/web.md)."""

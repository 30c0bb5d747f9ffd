"""The tier: cold packs in object storage. See DESIGN.md."""

"""The services that connect other systems: callbacks and events."""

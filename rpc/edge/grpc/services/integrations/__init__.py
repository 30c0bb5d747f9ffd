"""The services that connect other systems: callbacks, webhooks, mirrors and events."""

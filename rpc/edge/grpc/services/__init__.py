"""The handlers of quorepo.v1, by subject. Each service is beside its helpers."""

"""The gRPC services of the public API (quorepo.v1), in one package for each topic. Each service is
beside its helpers.
"""

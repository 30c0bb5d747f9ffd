# Style of protos/: `make check` runs `buf lint`. What is excepted is named here, and why.
# What a change must not break: tests/released runs `buf breaking` against every release.
version: v2
modules:
  # Applications have code generated from it, and read its JSON.
  - path: protos
    excludes:
      - protos/quorepo/internal
    breaking:
      use:
        - FILE
  # Nodes of two versions talk by it, and the log holds it.
  - path: protos
    includes:
      - protos/quorepo/internal
    breaking:
      use:
        - WIRE
        - RPC_NO_DELETE
        - SERVICE_NO_DELETE
      ignore_only:
        # Asked inside one node only, whose processes are of one version.
        RPC_NO_DELETE:
          - protos/quorepo/internal/v1/core.proto
lint:
  use:
    - STANDARD
  ignore_only:
    # Between the processes of a node and between nodes: no application sees them, and a rename would
    # break a cluster whose nodes have two versions (the name of a service is on the wire).
    SERVICE_SUFFIX:
      - protos/quorepo/internal
    RPC_REQUEST_STANDARD_NAME:
      - protos/quorepo/internal
    # A change of membership or of access is one resource, which all its calls answer (AIP-131, AIP-136).
    RPC_RESPONSE_STANDARD_NAME:
      - protos/quorepo/internal
      - protos/quorepo/v1/access.proto
      - protos/quorepo/v1/callback.proto
      - protos/quorepo/v1/cluster.proto
      - protos/quorepo/v1/mirror.proto
      - protos/quorepo/v1/rule.proto
      - protos/quorepo/v1/user.proto
      - protos/quorepo/v1/webhook.proto
    RPC_REQUEST_RESPONSE_UNIQUE:
      - protos/quorepo/internal
      - protos/quorepo/v1/access.proto
      - protos/quorepo/v1/callback.proto
      - protos/quorepo/v1/cluster.proto
      - protos/quorepo/v1/mirror.proto
      - protos/quorepo/v1/rule.proto
      - protos/quorepo/v1/user.proto
      - protos/quorepo/v1/webhook.proto
